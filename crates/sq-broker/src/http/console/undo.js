// The page of what the undo window holds.

import { by, pagedTable } from './table.js'
import { NO_MATCH, badge, bytes, card, count, dateTime, elapsed, filterBox, html, link, named, title } from './ui.js'

export function undo({ data, paging }, { filter }) {
  const hint = [
    'Deleted topics and records that can still be brought back. A command for records returns all that its topic holds. Without ',
    html('code', {}, '--yes'), ', it only shows what it would do.',
  ]
  return [
    title('Undo'),
    card({ name: 'Held', hint, controls: filterBox('Filter by name') }, pagedTable(data, paging, {
      'Topic': by('topic', (name, { is_deleted }) => (is_deleted ? named(name) : link(name, 'topic', { name }))),
      'Held': by('-is_deleted', (isDeleted) => (isDeleted ? badge('Topic', 'warn') : badge('Records', 'neutral'))),
      'Cause': by('cause', named),
      'Time': by('-time_ms', (ms) => html('span', { class: 'words' }, dateTime(ms).slice(0, 19))),
      '#Partitions': by('partitions', count),
      '#Offsets': by('offsets', count),
      '#Size': by('bytes', bytes),
      '#Time left': by('remaining_ms', elapsed),
      'To bring it back': ({ command }) => html('code', { class: 'command' }, command),
    }, filter ? NO_MATCH : 'Nothing is held.')),
  ]
}

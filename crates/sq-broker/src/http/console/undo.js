// The page of what the undo window holds.

import { NO_MATCH, badge, bytes, card, count, dateTime, elapsed, filterBox, html, link, pager, table, title } from './ui.js'

export function undo({ data, paging }, { filter }) {
  const hint = ['Deleted topics and records that can still be brought back. ', html('code', {}, 'sq topic undo TOPIC'), ' shows how.']
  return [
    title('Undo'),
    card({ name: 'Held', hint, controls: filterBox('Filter by name') }, table(data, {
      'Topic': ({ topic, is_deleted }) => (is_deleted ? html('bdi', { title: topic }, topic) : link(topic, 'topic', { name: topic })),
      'Held': ({ is_deleted }) => (is_deleted ? badge('Topic', 'warn') : badge('Records', 'neutral')),
      'Cause': (row) => row.cause,
      'Time': (row) => dateTime(row.time_ms),
      '#Partitions': (row) => count(row.partitions),
      '#Offsets': (row) => count(row.offsets),
      '#Size': (row) => bytes(row.bytes),
      '#Time left': (row) => elapsed(row.remaining_ms),
    }, filter ? NO_MATCH : 'Nothing is held.'), pager(paging)),
  ]
}

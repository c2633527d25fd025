// The page of mirrors.

import { by, pagedTable, table } from './table.js'
import { NO_MATCH, badge, card, count, elapsed, empty, filterBox, html, link, named, title } from './ui.js'

const STATES = {
  'adopting': ['Adopting', 'neutral'],
  'copying': ['Copying', 'good'],
  'paused': ['Paused', 'warn'],
  'failed': ['Failed', 'bad'],
  'fenced': ['Fenced', 'bad'],
  'source-deleted': ['Deleted at the source', 'neutral'],
  'promoting': ['Promoting', 'warn'],
  'promoted': ['Promoted', 'neutral'],
  'source-grew': ['Source grew', 'bad'],
}

const stateBadge = (state) => badge(...(STATES[state] ?? [state, 'neutral']))

/** The columns that mirrors and topics share. `totals` is the path of a row's totals. */
const progress = (totals) => ({
  '#Partitions': by(`${totals}/partitions`, count),
  '#Copied': by(`${totals}/copied_percent`, (percent) => (percent == null ? null : `${percent}%`)),
  '#Lag (records)': by(`${totals}/lag_records`, count),
  '#Lag (time)': by(`${totals}/lag_ms`, elapsed),
  '#Time left': by(`${totals}/remaining_ms`, (ms) => elapsed(ms || null)),
})
const sentence = (text) => text && html('bdi', {}, text)

function problems({ status }) {
  const skipped = Object.entries(status.skipped_topics).map(([topic, reason]) => `${topic} is not mirrored: ${reason}`)
  return [...status.errors, ...skipped, ...status.unmatched_filters].map((text) => ({ mirror: status.name, text }))
}

export function mirrors({ data, paging }, { filter }) {
  if (!data) return [title('Mirrors'), card({ name: 'Mirrors' }, empty('Mirrors require Alter on the cluster.'))]
  const hint = 'A mirror copies the topics and group offsets of another cluster. Its topics refuse producers until they are promoted.'
  const found = data.mirrors.flatMap(problems)
  return [
    title('Mirrors'),
    card({ name: 'Mirrors', hint }, table('mirrors', data.mirrors, {
      'Name': by('status/name', named),
      'State': by('status/state', stateBadge),
      'Source cluster': by('status/source_cluster_id', named),
      ...progress('status/totals'),
      '#Groups copied': by('copied_groups', count),
      '#Groups moved': by('moved_groups', count),
    }, ['No mirrors. Try ', html('code', {}, 'sq mirror create NAME --source-config FILE')])),
    found.length > 0 && card({ name: 'Problems' }, table('problems', found, { 'Mirror': by('mirror', named), 'Problem': by('text', sentence) })),
    data.mirrors.length > 0 && card({ name: 'Topics', controls: filterBox('Filter by name') }, pagedTable(data.topics, paging, {
      'Topic': by('topic', (name) => link(name, 'topic', { name })),
      'Mirror': by('mirror', named),
      'State': by('state', stateBadge),
      ...progress('totals'),
      'Error': by('error', sentence),
    }, filter ? NO_MATCH : 'No topics yet.')),
  ]
}

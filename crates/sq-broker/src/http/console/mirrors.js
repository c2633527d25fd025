// The page of mirrors.

import { NO_MATCH, badge, card, count, elapsed, empty, filterBox, html, link, pager, table, title } from './ui.js'

const STATES = {
  'adopting': ['Adopting', 'neutral'],
  'copying': ['Copying', 'good'],
  'paused': ['Paused', 'warn'],
  'failed': ['Failed', 'bad'],
  'promoting': ['Promoting', 'warn'],
  'promoted': ['Promoted', 'neutral'],
  'source-grew': ['Source grew', 'bad'],
}

const stateBadge = (state) => badge(...(STATES[state] ?? [state, 'neutral']))

/** The columns that mirrors and topics share. `of` finds a row's totals. */
const progress = (of) => ({
  '#Partitions': (row) => count(of(row).partitions),
  '#Copied': (row) => (of(row).copied_percent == null ? null : `${of(row).copied_percent}%`),
  '#Lag (records)': (row) => count(of(row).lag_records),
  '#Lag (time)': (row) => elapsed(of(row).lag_ms),
  '#Time left': (row) => elapsed(of(row).remaining_ms || null),
})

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
    card({ name: 'Mirrors', hint }, table(data.mirrors, {
      'Name': ({ status }) => status.name,
      'State': ({ status }) => stateBadge(status.state),
      'Source cluster': ({ status }) => html('bdi', {}, status.source_cluster_id),
      ...progress(({ status }) => status.totals),
      '#Groups copied': (row) => count(row.copied_groups),
      '#Groups moved': (row) => count(row.moved_groups),
    }, 'No mirrors. Try ', html('code', {}, 'sq mirror create NAME --source-config FILE'))),
    found.length > 0 && card({ name: 'Problems' }, table(found, {
      'Mirror': (row) => row.mirror,
      'Problem': (row) => html('bdi', { title: row.text }, row.text),
    })),
    data.mirrors.length > 0 && card({ name: 'Topics', controls: filterBox('Filter by name') }, table(data.topics, {
      'Topic': ({ topic }) => link(topic, 'topic', { name: topic }),
      'Mirror': (row) => row.mirror,
      'State': ({ state }) => stateBadge(state),
      ...progress((row) => row.totals),
      'Error': ({ error }) => error && html('bdi', { title: error }, error),
    }, filter ? NO_MATCH : 'No topics yet.'), pager(paging)),
  ]
}

// One function per page. Each takes the response of /api/VIEW, the parameters and the chart width.

import { chainChart, rateChart, timelineChart, visibleSegments } from './charts.js'
import { healthCard } from './health.js'
import { by, pagedTable, table } from './table.js'
import {
  NO_MATCH, UNKNOWN, amend, badge, brokerName, button, byteRate, bytes, card, count, duration, elapsed, empty, filterBox, href,
  html, link, named, rate, sum, tiles, title, topicHeader,
} from './ui.js'

const SECOND = 1e6
/** In seconds. A broker keeps latencies for the longest. */
const WINDOWS = [5, 15, 60]
const HEALTH = {
  'online': ['Online', 'good'],
  'under-replicated': ['Under-replicated', 'warn'],
  'under-min-isr': ['Below min. ISR', 'bad'],
  'unreadable': ['Segments unavailable', 'bad'],
  'offline': ['Offline', 'bad'],
}
const REASONS = {
  repair: 'Repair',
  drain: 'Drain',
  rack: 'Rack spread',
  assignment: 'Manual assignment',
  balance: 'Disk balance',
}
const BYTE_RATE = { format: byteRate, base: 1024 }
/** In the order of the API. */
const TRAFFIC = [
  ['Records in', { format: rate, base: 1000 }],
  ['Bytes in', BYTE_RATE],
  ['Bytes out', BYTE_RATE],
]
const CHART_GAP = 32
const SOURCES = {
  Topic: ['Topic', 'accent'],
  DynamicBroker: ['Broker, at run time', 'accent'],
  DynamicCluster: ['Cluster, at run time', 'accent'],
  Broker: ['Broker', 'neutral'],
  Default: ['Default', 'neutral'],
}

const healthBadge = ({ health }) => health && badge(...HEALTH[health])
const leaderName = ({ health, leader }) => brokerName(health === 'offline' ? null : leader)
const flagged = (value, tone, format = count) => html('span', { class: value > 0 && tone }, format(value))

const compactionBadge = ({ compaction }) => compaction?.error != null && [' ', badge('Compaction failing', 'bad')]
const overdueBadge = ({ compaction }) => compaction?.overdue_seconds != null && [' ', badge('Compaction overdue', 'warn')]
const cachingBadge = (row) => row.write_caching && [' ', badge('Write caching', 'warn')]
const stateBadges = (row) => [healthBadge(row), compactionBadge(row) || overdueBadge(row), cachingBadge(row)]
const stateColumn = by('-severity', (_, row) => stateBadges(row))
const backlog = by('compaction/backlog_bytes', bytes)
const isCompacted = (row) => row.compaction != null

const healthTiles = (health) => ({
  'Partitions': count(sum(Object.values(health))),
  'Under-replicated': flagged((health['under-replicated'] ?? 0) + (health['under-min-isr'] ?? 0), 'warn'),
  'With unavailable segments': flagged(health.unreadable ?? 0, 'bad'),
  'Offline': flagged(health.offline ?? 0, 'bad'),
})

function brokerBadge({ alive, isSilent, state, slow, slowness }) {
  if (alive === false) return badge('Down', 'bad')
  if (isSilent) return badge('No answer', 'bad')
  if (alive == null) return badge('Unknown', 'neutral')
  if (slowness && state === 'active') return slow ? badge('Slow', 'warn') : badge('Returning', 'neutral')
  return state === 'active' ? badge('Online', 'good') : badge(state[0].toUpperCase() + state.slice(1), 'warn')
}

function brokersCard({ status, disks }, silent) {
  if (!status) return card({ name: 'Brokers' }, empty('Broker details require Describe on the cluster.'))
  const role = ({ id, voter }) => (id === status.controller ? 'Controller' : { true: 'Voter', false: 'Learner' }[voter])
  const hint = `Cluster ${status.cluster_id}. Counts include the internal partitions that store groups and transactions.`
  const rows = status.brokers.map((broker) => ({ ...broker, isSilent: silent.includes(broker.id), disk: disks[broker.id] }))
  return card({ name: 'Brokers', hint }, table('brokers', rows, {
    'Broker': by('id', brokerName),
    'State': by('alive', (_, broker) => brokerBadge(broker)),
    'Role': (broker) => (status.standalone ? 'Standalone' : role(broker)),
    'Version': by('version'),
    'Address': by('address', (address) => address && named(address)),
    'Rack': by('rack'),
    '#Partitions led': by('leaders', count),
    '#Segments': by('segments', count),
    ...(!status.standalone && { '#Stored': by('stored_bytes', bytes), '#Writes': by('write_bytes_per_second', byteRate) }),
    '#Disk free': by('disk/1', (free, { disk }) => disk && html('span', { class: 'words' }, `${bytes(free)} of ${bytes(disk[0])}`)),
  }))
}

function movePartition({ topic, partition }) {
  if (topic == null) return 'Hidden by ACLs'
  // The state logs have no page.
  const name = `${topic} / ${partition}`
  return topic.startsWith('__sq_') ? name : link(name, 'partition', { name: topic, partition })
}

function movesCard({ status }) {
  if (status?.balancing_paused == null) return null
  const controls = status.balancing_paused ? badge('Balancing paused', 'warn') : badge('Balancing on', 'good')
  return card({ name: 'Moving segments', hint: 'Each broker copies one segment at a time.', controls }, table('moves', status.moves, {
    'Partition': by('topic', (_, move) => movePartition(move)),
    'Segment': by('segment', named),
    'From': by('from', brokerName),
    'To': by('to', brokerName),
    'Reason': by('reason', (reason) => REASONS[reason] ?? reason),
    '#Copied': by('copied_bytes', bytes),
  }, 'No segment is moving.'))
}

function topicsTable(rows, paging, user, filter) {
  const hint = ['No topics yet. Try ', html('code', {}, 'echo hello | sq produce demo')]
  return pagedTable(rows, paging, {
    'Topic': by('name', (name) => link(name, 'topic', { name })),
    'State': stateColumn,
    ...Object.fromEntries(TRAFFIC.map(([name, { format }], index) => [`#${name}`, by(`rates/${index}`, format)])),
    '#Partitions': by('partitions', count),
    '#Replicas': by('replicas'),
    '#Records': by('records', (records, row) => `${isCompacted(row) && records ? 'up to ' : ''}${count(records)}`),
    ...(rows.some(isCompacted) && { '#Compaction backlog': backlog }),
    '#Size of all replicas': by('bytes', bytes),
  }, filter ? NO_MATCH : user ? 'There are no topics that you may describe.' : hint)
}

function throughputCard({ steps, step_seconds, unrecorded_brokers }, series, width) {
  const columns = width < series * 300 ? 1 : series
  const figure = ([name, unit], index) => {
    const rates = steps.map((step) => step[index] / step_seconds)
    return html('div', {},
      html('dl', {}, html('dt', {}, name), html('dd', {}, rates.length ? unit.format(rates[0]) : UNKNOWN)),
      rateChart(`${name} per second`, rates, step_seconds, unit, (width - CHART_GAP * (columns - 1)) / columns))
  }
  const hint = unrecorded_brokers.length > 0 && `Start broker ${unrecorded_brokers.join(', ')} with --http to include its traffic.`
  return card({ name: 'Throughput', hint },
    html('div', { class: columns > 1 ? 'figures across' : 'figures' }, TRAFFIC.slice(0, series).map(figure)))
}

export function overview(body, _, width) {
  const { data, paging, user, silent_brokers: silent } = body
  const isOnline = ({ id, alive }) => alive && !silent.includes(id)
  const brokers = data.status?.controller != null && data.status.brokers
  return [
    title('Overview'),
    healthCard(body),
    tiles({
      'Brokers online': brokers ? `${brokers.filter(isOnline).length} of ${brokers.length}` : UNKNOWN,
      'Topics': count(paging.total),
      ...healthTiles(data.health),
    }),
    data.throughput && throughputCard(data.throughput, 3, width),
    brokersCard(data, silent),
    movesCard(data),
    card({ name: 'Topics', hint: !paging.sort && 'Unhealthy topics come first, then the busiest.' }, topicsTable(data.topics, paging, user)),
  ]
}

export const topics = ({ data, paging, user }, { filter }) => [
  title('Topics'),
  card({ name: 'All topics', hint: 'Rates of the last 10 to 20 seconds.', controls: filterBox('Filter by name') },
    topicsTable(data, paging, user, filter)),
]

export function topic({ data, paging }, { name }, width) {
  const hint = ['Open a partition to see its segment chain and rolls.', !paging.sort && ' Unhealthy partitions come first.']
  return [
    topicHeader(name, 'topic'),
    tiles({ ...healthTiles(data.health), 'Replication factor': data.replicas, ...(data.write_caching && { 'Write caching': 'On' }) }),
    throughputCard(data.throughput, 2, width),
    card({ name: 'Partitions', hint, controls: filterBox('Partition number') }, pagedTable(data.partitions, paging, {
      'Partition': by('partition', (partition) => link(`Partition ${partition}`, 'partition', { name, partition })),
      'State': stateColumn,
      'Leader': by('leader', (_, row) => leaderName(row)),
      'Active replicas': (row) => row.replicas.join(', '),
      '#Segments': by('segments', count),
      '#Start offset': by('offsets/0', count),
      '#End offset': by('offsets/1', count),
      ...(data.partitions.some(isCompacted) && {
        '#Compaction backlog': backlog,
        '#Overdue by': by('compaction/overdue_seconds', (seconds) => (seconds == null ? null : flagged(seconds * 1000, 'warn', elapsed))),
        'Last failure': by('compaction/error', (error) => error && html('span', { class: 'bad wrapped' }, error)),
      }),
    }, NO_MATCH)),
  ]
}

function readable({ name, value }) {
  const format = { ms: elapsed, bytes }[name.split('.').at(-1)]
  if (format && (value === '-1' || Number(value) >= 2 ** 62)) return 'unlimited'
  return format && Number(value) >= 1000 && format(Number(value))
}

/** Sorts the settings that exist only for Kafka's tools last. */
const isInert = ({ source, documentation }) => source === 'Default' && documentation.includes('has no effect')

const settingsTable = (rows, more) => table('settings', rows.toSorted((a, b) => isInert(a) - isInert(b)), {
  'Setting': by('name', (name) => html('span', { class: 'words' }, name.split(/(?=\.)/).map((part) => [html('wbr', {}), part]))),
  'Value': (row) => [named(row.value), readable(row) && html('span', { class: 'neutral' }, ` (${readable(row)})`)],
  'Set by': by('source', (source) => badge(...SOURCES[source])),
  ...more,
  'Description': (row) => html('p', { class: 'wrapped description' }, row.documentation),
}, NO_MATCH)

export const settings = ({ data }, { name }) => [
  topicHeader(name, 'settings'),
  !data ? card({ name: 'Settings' }, empty('Settings require DescribeConfigs on the topic.')) : card({
    name: 'Settings',
    hint: ['Change them with ', html('code', {}, `sq topic alter --config KEY=VALUE ${name.startsWith('-') ? '-- ' : ''}${name}`)],
    controls: filterBox('Filter by name'),
  }, settingsTable(data)),
]

export const config = ({ data }) => [
  title('Configuration'),
  !data ? card({ name: 'Settings' }, empty('Settings require DescribeConfigs on the cluster.')) : card({
    name: brokerName(data.shown),
    key: 'Settings',
    hint: ['Change them with ', html('code', {}, 'sq config set KEY=VALUE')],
    controls: [
      data.brokers.length > 1 && data.brokers.map((id) => button(String(id), { name: id }, id === data.shown && 'page')),
      filterBox('Filter by name'),
    ],
  }, !data.rows ? empty(data.brokers.includes(data.shown) ? `No answer from broker ${data.shown}.` : 'The cluster has no such broker.')
    : settingsTable(data.rows, { 'Changes': by('is_read_only', (isReadOnly) => (isReadOnly ? 'At a restart' : 'At once')) })),
]

function chainCard(data, skip, width) {
  const segments = visibleSegments(data.segments, width)
  const hint = 'Each column is a segment, drawn on the brokers that store it. ★ marks the leader.'
  const controls = [
    segments.some((segment) => segment.uploaded_offset != null) && html('span', { class: 'key uploaded' }, 'In the bucket'),
    segments.some((segment) => segment.state === 'archived') && html('span', { class: 'key archived' }, 'Archived'),
    ['Sealed', 'Active', 'Prepared'].map((state) => html('span', { class: `key ${state.toLowerCase()}` }, state)),
    Object.values(data.alive).includes(false) && html('span', { class: 'key down' }, 'Broker down'),
    html('div', { class: 'controls' },
      button('Older', skip + segments.length < data.segment_count && { skip: skip + segments.length }),
      button('Newest', skip > 0 && { skip: null })),
  ]
  return card({ name: 'Segment chain', hint, controls }, chainChart(segments, data, width))
}

function compactionCard({ compaction, cleaned_offset }) {
  const hint = 'The backlog is the size of the sealed records that no pass has covered yet.'
  return card({ name: 'Compaction', hint }, table('compaction', [compaction], {
    'Backlog': (row) => bytes(row.backlog_bytes),
    'Compacted below offset': () => count(cleaned_offset),
    'Last failure': ({ error }) => error && html('span', { class: 'bad wrapped' }, error),
  }))
}

function rollSpan({ soft_mark_us, switch_us, seal_us }) {
  const end = seal_us ?? switch_us
  const margin = Math.max(SECOND / 10, (end - soft_mark_us) / 3)
  return { from: soft_mark_us - margin, to: end + margin, origin: switch_us, originName: 'switch' }
}

function timelineCard({ timeline, leader, health }, params, width) {
  const name = 'Acknowledgement latency'
  if (health === 'offline') return card({ name }, empty(`The partition is offline. Its last leader was broker ${leader}.`))
  if (!timeline) return card({ name }, empty(`No answer from the leader, broker ${leader}.`))
  if (!timeline.latency) return card({ name }, empty(`Start broker ${leader} with --http to record latencies.`))
  const roll = timeline.rolls.find((each) => String(each.switch_us) === params.roll)
  const seconds = WINDOWS.find((each) => String(each) === params.window) ?? 15
  const now = timeline.latency.now_us
  const span = roll ? rollSpan(roll) : { from: now - seconds * SECOND, to: now, origin: now, originName: 'now' }
  const controls = WINDOWS.map((each) => button(`${each} s`, { window: each, roll: null }, !roll && each === seconds))
  const hint = roll
    ? `Around the roll at offset ${count(roll.end)}.`
    : 'The next segment is requested at the soft mark. If it is ready before the switch, no append waits.'
  const isExpired = roll && roll.switch_us < now - WINDOWS.at(-1) * SECOND
  const ifEmpty = isExpired ? 'Latencies are kept for one minute' : 'No appends recorded in this period'
  return card({ name, hint: [hint, isExpired && ' It is older than the latencies that the broker keeps.'], controls },
    timelineChart(timeline, span, width, ifEmpty))
}

function rollsCard({ rolls }) {
  const time = (ms, roll) => html('a', { href: amend({ roll: roll.switch_us }), title: `The roll at offset ${roll.end}` }, new Date(ms).toLocaleString('sv'))
  const rows = rolls.map((roll) => ({
    ...roll,
    ahead_us: Math.max(0, roll.switch_us - roll.ready_us),
    sealing_us: roll.seal_us && Math.max(0, roll.seal_us - roll.switch_us),
  }))
  return card({ name: 'Recent rolls', hint: 'Select a roll to zoom the timeline.' }, table('rolls', rows, {
    'Time': by('-wall_ms', time),
    'Trigger': by('trigger'),
    '#Offset': by('end', count),
    '#Prepared in': by('preparation_us', duration),
    '#Ready ahead by': by('ahead_us', duration),
    '#Sealed after': by('sealing_us', duration),
    '#Overrun': by('overrun_bytes', (size) => (size ? flagged(size, 'warn', bytes) : 'none')),
    '#Stall': by('stall_us', (us) => (us ? flagged(us, 'bad', duration) : 'none')),
  }, 'No rolls on this leader yet. A segment rolls when it reaches segment.bytes or segment.ms.', 10))
}

export function partition({ data }, params, width) {
  const { offsets, rolls, latency } = data.timeline ?? {}
  const total = (field) => sum(latency?.buckets.map((bucket) => bucket[field]) ?? [])
  const topicLink = link(params.name, 'topic', { name: params.name })
  return [
    html('div', { class: 'heading page' },
      title(link('Topics', 'topics'), topicLink, [`Partition ${params.partition ?? 0} `, stateBadges(data)]),
      html('a', { class: 'button', href: href('records', { name: params.name, partition: params.partition ?? 0 }) }, 'Browse records')),
    tiles({
      'Leader': leaderName(data),
      'Start offset': count(offsets?.[0]),
      'End offset': count(offsets?.[1]),
      'Segments': count(data.segment_count),
      'Mean latency, 1 min': duration(total(1) ? total(2) / total(1) : null),
      'Rolls that stalled': rolls?.length ? `${rolls.filter((roll) => roll.stall_us).length} of ${rolls.length}` : UNKNOWN,
    }),
    chainCard(data, Number(params.skip ?? 0), width),
    isCompacted(data) && compactionCard(data),
    timelineCard(data, params, width),
    data.timeline && rollsCard(data.timeline),
  ]
}

// One function per page. Each takes the response of /api/VIEW, the parameters and the chart width.

import { chainChart, rateChart, timelineChart, visibleSegments } from './charts.js'
import {
  NO_MATCH, UNKNOWN, amend, amount, badge, brokerName, button, bytes, card, count, duration, elapsed, empty, filterBox, href,
  html, link, pager, sum, table, tiles, title, topicHeader,
} from './ui.js'

const SECOND = 1e6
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
const BYTE_RATE = { format: (rate) => `${bytes(rate)}/s`, base: 1024 }
/** In the order of the API. */
const TRAFFIC = [
  ['Records in', { format: (rate) => `${amount(rate)}/s`, base: 1000 }],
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
const backlog = ({ compaction }) => bytes(compaction?.backlog_bytes)
const isCompacted = (row) => row.compaction != null

const healthTiles = (health) => ({
  'Partitions': count(sum(Object.values(health))),
  'Under-replicated': flagged((health['under-replicated'] ?? 0) + (health['under-min-isr'] ?? 0), 'warn'),
  'With unavailable segments': flagged(health.unreadable ?? 0, 'bad'),
  'Offline': flagged(health.offline ?? 0, 'bad'),
})

function brokerBadge({ alive, state, slow, slowness }) {
  if (alive == null) return badge('Unknown', 'neutral')
  if (!alive) return badge('Down', 'bad')
  if (slowness && state === 'active') return slow ? badge('Slow', 'warn') : badge('Returning', 'neutral')
  return state === 'active' ? badge('Online', 'good') : badge(state[0].toUpperCase() + state.slice(1), 'warn')
}

function brokersCard({ status, disks }) {
  if (!status) return card({ name: 'Brokers' }, empty('Broker details require Describe on the cluster.'))
  const role = ({ id, voter }) => (id === status.controller ? 'Controller' : { true: 'Voter', false: 'Learner' }[voter])
  const hint = `Cluster ${status.cluster_id}. Counts include the internal partitions that store groups and transactions.`
  return card({ name: 'Brokers', hint }, table(status.brokers, {
    'Broker': (broker) => brokerName(broker.id),
    'State': brokerBadge,
    'Role': (broker) => (status.standalone ? 'Standalone' : role(broker)),
    'Version': (broker) => broker.version ?? UNKNOWN,
    'Address': (broker) => broker.address,
    'Rack': (broker) => broker.rack,
    '#Partitions led': (broker) => count(broker.leaders),
    '#Segments': (broker) => count(broker.segments),
    ...(!status.standalone && {
      '#Stored': (broker) => bytes(broker.stored_bytes),
      '#Writes': ({ write_bytes_per_second: rate }) => (rate == null ? UNKNOWN : `${bytes(rate)}/s`),
    }),
    '#Disk free': ({ id }) => disks[id] && `${bytes(disks[id][1])} of ${bytes(disks[id][0])}`,
  }))
}

function slowNote({ id, slowness }) {
  const [disk, link, others] = [slowness.disk_us, slowness.link_us, slowness.others_us].map(duration)
  const { pauses } = slowness
  const evidence = pauses
    ? `its ${pauses.source} paused ${pauses.count} times within a minute, for about ${duration(pauses.typical_us)} each`
    : `a sync took ${disk} and a round trip ${link}, against ${others} for both on the others`
  return html('p', { class: 'note' },
    `Broker ${id} is slow: ${evidence}. `,
    `Leaders avoid it until its timings have been good for another ${slowness.seconds_left} s.`)
}

function roomNote({ status }) {
  if (!status?.segments_waiting_for_room) return null
  const waiting = `${count(status.segments_waiting_for_room)} segments (${bytes(status.bytes_waiting_for_room)})`
  return html('p', { class: 'note' },
    `${waiting} lack a replica because no disk has room for the copy. Add a broker or disk space, or shorten retention.`)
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
  return card({ name: 'Moving segments', hint: 'Each broker copies one segment at a time.', controls }, table(status.moves, {
    'Partition': movePartition,
    'Segment': (move) => move.segment,
    'From': (move) => brokerName(move.from),
    'To': (move) => brokerName(move.to),
    'Reason': (move) => REASONS[move.reason] ?? move.reason,
    '#Copied': (move) => bytes(move.copied_bytes),
  }, 'No segment is moving.'))
}

function topicsTable(rows, user, filter) {
  const hint = ['No topics yet. Try ', html('code', {}, 'echo hello | sq produce demo')]
  return table(rows, {
    'Topic': ({ name }) => link(name, 'topic', { name }),
    'State': stateBadges,
    '#Partitions': (row) => count(row.partitions),
    '#Replicas': (row) => row.replicas,
    '#Records': (row) => `${isCompacted(row) && row.records ? 'up to ' : ''}${count(row.records)}`,
    ...(rows.some(isCompacted) && { '#Compaction backlog': backlog }),
    '#Size of all replicas': (row) => bytes(row.bytes),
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

export function overview({ data, paging, user }, _, width) {
  const brokers = data.status?.controller != null && data.status.brokers
  return [
    title('Overview'),
    data.status?.brokers.filter((broker) => broker.slow).map(slowNote),
    roomNote(data),
    tiles({
      'Brokers online': brokers ? `${brokers.filter((broker) => broker.alive).length} of ${brokers.length}` : UNKNOWN,
      'Topics': count(paging.total),
      ...healthTiles(data.health),
    }),
    data.throughput && throughputCard(data.throughput, 3, width),
    brokersCard(data),
    movesCard(data),
    card({ name: 'Topics' }, topicsTable(data.topics, user), pager(paging)),
  ]
}

export const topics = ({ data, paging, user }, { filter }) => [
  title('Topics'),
  card({ name: 'All topics', controls: filterBox('Filter by name') }, topicsTable(data, user, filter), pager(paging)),
]

export function topic({ data, paging }, { name }, width) {
  const hint = 'Open a partition to see its segment chain and rolls. Unhealthy partitions come first.'
  return [
    topicHeader(name, 'topic'),
    tiles({ ...healthTiles(data.health), 'Replication factor': data.replicas, ...(data.write_caching && { 'Write caching': 'On' }) }),
    throughputCard(data.throughput, 2, width),
    card({ name: 'Partitions', hint, controls: filterBox('Partition number') }, table(data.partitions, {
      'Partition': (row) => link(`Partition ${row.partition}`, 'partition', { name, partition: row.partition }),
      'State': stateBadges,
      'Leader': leaderName,
      'Active replicas': (row) => row.replicas.join(', '),
      '#Segments': (row) => count(row.segments),
      '#Start offset': (row) => count(row.offsets?.[0]),
      '#End offset': (row) => count(row.offsets?.[1]),
      ...(data.partitions.some(isCompacted) && {
        '#Compaction backlog': backlog,
        'Overdue by': ({ overdue_seconds: seconds }) => (seconds == null ? null : html('span', { class: 'warn' }, elapsed(seconds * 1000))),
    'Last failure': ({ compaction }) =>
          compaction?.error && html('span', { class: 'bad', title: compaction.error }, compaction.error),
      }),
    }, NO_MATCH), pager(paging)),
  ]
}

function readable({ name, value }) {
  const format = { ms: elapsed, bytes }[name.split('.').at(-1)]
  if (format && (value === '-1' || Number(value) >= 2 ** 62)) return 'unlimited'
  return format && Number(value) >= 1000 && format(Number(value))
}

/** Sorts the settings that exist only for Kafka's tools last. */
const isInert = ({ source, documentation }) => source === 'Default' && documentation.includes('has no effect')

const settingsTable = (rows, more) => table(rows.toSorted((a, b) => isInert(a) - isInert(b)), {
  'Setting': (row) => row.name,
  'Value': (row) => [row.value, readable(row) && html('span', { class: 'neutral' }, ` (${readable(row)})`)],
  'Set by': ({ source }) => badge(...SOURCES[source]),
  ...more,
  'Description': (row) => html('p', { class: 'wrapped description' }, row.documentation),
}, NO_MATCH)

export const settings = ({ data }, { name }) => [
  topicHeader(name, 'settings'),
  !data ? card({ name: 'Settings' }, empty('Settings require DescribeConfigs on the topic.')) : card({
    name: 'Settings',
    hint: ['Change them with ', html('code', {}, `sq topic alter ${name} --config KEY=VALUE`)],
    controls: filterBox('Filter by name'),
  }, settingsTable(data)),
]

export const config = ({ data }) => [
  title('Configuration'),
  !data ? card({ name: 'Settings' }, empty('Settings require DescribeConfigs on the cluster.')) : card({
    name: brokerName(data.shown),
    hint: ['Change them with ', html('code', {}, 'sq config set KEY=VALUE')],
    controls: [
      data.brokers.length > 1 && data.brokers.map((id) => button(String(id), { name: id }, id === data.shown && 'page')),
      filterBox('Filter by name'),
    ],
  }, settingsTable(data.rows, { 'Changes': (row) => (row.is_read_only ? 'At a restart' : 'At once') })),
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
  return card({ name: 'Compaction', hint }, table([compaction], {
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

function timelineCard({ timeline, leader }, params, width) {
  const name = 'Acknowledgement latency'
  if (!timeline) return card({ name }, empty('The partition has no reachable leader.'))
  if (!timeline.latency) return card({ name }, empty(`Start broker ${leader} with --http to record latencies.`))
  const roll = timeline.rolls.find((each) => String(each.switch_us) === params.roll)
  const seconds = WINDOWS.find((each) => String(each) === params.window) ?? 15
  const now = timeline.latency.now_us
  const span = roll ? rollSpan(roll) : { from: now - seconds * SECOND, to: now, origin: now, originName: 'now' }
  const controls = WINDOWS.map((each) => button(`${each} s`, { window: each, roll: null }, !roll && each === seconds))
  const hint = roll
    ? `Around the roll at offset ${count(roll.end)}.`
    : 'The next segment is requested at the soft mark. If it is ready before the switch, no append waits.'
  return card({ name, hint, controls }, timelineChart(timeline, span, width))
}

function rollsCard({ rolls }) {
  const time = (roll) => new Date(roll.wall_ms).toLocaleString('sv')
  return card({ name: 'Recent rolls', hint: 'Select a roll to zoom the timeline.' }, table(rolls.slice(0, 10), {
    'Time': (roll) => html('a', { href: amend({ roll: roll.switch_us }) }, time(roll)),
    'Trigger': (roll) => roll.trigger,
    '#Offset': (roll) => count(roll.end),
    '#Prepared in': (roll) => duration(roll.preparation_us),
    '#Ready ahead by': (roll) => duration(Math.max(0, roll.switch_us - roll.ready_us)),
    '#Sealed after': (roll) => roll.seal_us && duration(Math.max(0, roll.seal_us - roll.switch_us)),
    '#Overrun': (roll) => (roll.overrun_bytes ? flagged(roll.overrun_bytes, 'warn', bytes) : 'none'),
    '#Stall': (roll) => (roll.stall_us ? flagged(roll.stall_us, 'bad', duration) : 'none'),
  }, 'No rolls on this leader yet. A segment rolls when it reaches segment.bytes or segment.ms.'))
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

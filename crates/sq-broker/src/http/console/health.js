// The Overview's account of the cluster's health, with links to what is worst.

import { outage } from './freshness.js'
import { badge, byteRate, bytes, card, count, duration, html, link, plural, sum } from './ui.js'

/** Worst first. */
const PARTITION_STATES = {
  'offline': ['bad', 'Offline'],
  'unreadable': ['bad', 'With unavailable segments'],
  'under-min-isr': ['bad', 'With too few replicas to accept writes'],
  'under-replicated': ['warn', 'Under-replicated'],
}
const VERDICTS = { bad: 'Needs attention', warn: 'Degraded', good: 'Healthy' }

const topicLink = (name) => link(name, 'topic', { name })

function slowness({ id, slowness }) {
  const [disk, link, others] = [slowness.disk_us, slowness.link_us, slowness.others_us].map(duration)
  const { pauses } = slowness
  const evidence = pauses
    ? `its ${pauses.source} paused ${pauses.count} times within a minute, for about ${duration(pauses.typical_us)} each`
    : `a sync took ${disk} and a round trip ${link}, against ${others} for both on the others`
  return `Broker ${id} is slow: ${evidence}. Leaders avoid it until its timings have been good for another ${slowness.seconds_left} s.`
}

const brokerProblems = (broker) => [
  broker.alive === false && ['warn', `Broker ${broker.id} is down.`],
  broker.stalled && ['warn', `Broker ${broker.id} cannot write or apply metadata.`],
  broker.nearly_full && ['warn', `The disk of broker ${broker.id} is nearly full.`],
  broker.slow && ['warn', slowness(broker)],
]

function clusterProblems(status) {
  const waiting = `${plural(status.segments_waiting_for_room, 'segment')} (${bytes(status.bytes_waiting_for_room)})`
  return [
    status.controller == null && ['bad', 'No controller answers. A majority of the voters must be running.'],
    ...status.brokers.flatMap(brokerProblems),
    status.offline_transaction_partitions > 0 && ['bad', link('Some transactions', 'transactions'), ' have no coordinator.'],
    status.segments_waiting_for_room > 0 &&
      ['warn', `No disk has room for a missing replica of ${waiting}. Add a broker or disk space, or shorten retention.`],
    status.possible_loss_count > 0 && ['warn', 'Records may have been lost in the last seven days. See ', html('code', {}, 'sq cluster status')],
  ]
}

/** Each is a tone and a sentence. */
function problems(body) {
  const { status, health, worst_topics, failing_compaction } = body.data
  const partitions = ([state, [tone, text]]) =>
    health[state] > 0 && [tone, `${text}: ${plural(health[state], 'partition')}, as in `, topicLink(worst_topics[state]), '.']
  return [
    outage(body) && [body.has_controller ? 'warn' : 'bad', outage(body)],
    ...(status ? clusterProblems(status) : []),
    ...Object.entries(PARTITION_STATES).map(partitions),
    failing_compaction && ['bad', 'Compaction is failing in ', topicLink(failing_compaction), '.'],
  ].filter(Boolean)
}

const leaders = ({ worst_group: group, busiest_topic: topic, top_writer: client }) => Object.entries({
  'Furthest behind': group && [link(group.id || '(empty id)', 'group', { name: group.id }), `, by ${plural(group.lag, 'record')}${group.cause ? ` (${group.cause})` : ''}.`],
  'Busiest topic': topic && [topicLink(topic.name), `, with ${byteRate(topic.rates[1])} in and ${byteRate(topic.rates[2])} out.`],
  'Top writer': client && [
    link(client.client_id || client.user, 'clients', { sort: '-per_second/produced_bytes' }),
    `, with ${byteRate(client.per_second.produced_bytes)}.`,
  ],
}).filter(([, sentence]) => sentence)

export function healthCard(body) {
  const found = problems(body)
  const tone = Object.keys(VERDICTS).find((each) => found.some(([own]) => own === each)) ?? 'good'
  const { status, health } = body.data
  const partitions = count(sum(Object.values(health)))
  const fine = status ? `Every broker is online, and every partition (${partitions}) has all its replicas.`
    : `Every partition that you may describe (${partitions}) is online and has all its replicas.`
  return card({ name: 'Health', controls: badge(VERDICTS[tone], tone) }, html('ul', { class: 'findings' },
    found.length === 0 && html('li', { class: 'good' }, html('span', {}, fine)),
    found.map(([tone, ...sentence]) => html('li', { class: tone, 'data-key': String(sentence[0]).split(':')[0] }, html('span', {}, sentence))),
    leaders(body.data).map(([name, sentence]) => html('li', { class: 'neutral', 'data-key': name }, html('span', {}, `${name}: `, sentence)))))
}

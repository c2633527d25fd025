// The pages of consumer groups and share groups.

import {
  NO_MATCH, badge, brokerName, card, count, dateTime, elapsed, filterBox, html, link, pager, table, tiles, title, topicHeader,
} from './ui.js'

const UNCOMMITTED_HINT = 'Without a committed offset, all records of a partition count as lag. '
  + 'Its consumer is stuck, has just started, or started at the latest offset.'

const groupBadge = ({ state }) => badge(state, { Stable: 'good', Empty: 'neutral' }[state] ?? 'warn')

const groupsCard = ({ data, paging, user }, filter, hint, ifEmpty) =>
  card({ name: 'Consumer groups', hint, controls: filterBox('Filter by id') }, table(data, {
    'Group': ({ id }) => link(id || '(empty id)', 'group', { name: id }),
    'State': groupBadge,
    '#Lag': (row) => count(row.lag),
    '#Without a commit': (row) => count(row.uncommitted),
    '#Members': (row) => count(row.members),
    ...(!hint && { '#Topics': (row) => count(row.topics) }),
    '#Protocol': (row) => row.protocol,
    '#Coordinator': (row) => brokerName(row.coordinator),
  }, filter ? NO_MATCH : user ? 'There are no groups that you may describe.' : ifEmpty), pager(paging))

export const groups = (body, { filter }) => [
  title('Groups'),
  groupsCard(body, filter, null, 'No consumer has joined a group or committed yet.'),
]

export const consumers = (body, { name, filter }) => [
  topicHeader(name, 'consumers'),
  groupsCard(body, filter, 'The groups that read this topic, and their lag in it.', 'No group reads this topic yet.'),
]

const partitionLink = (row) => link(`${row.topic} / ${row.partition}`, 'partition', { name: row.topic, partition: row.partition })

function shareProgress({ summary, share: { totals, partitions, exhausted, blocked } }, paging, filter) {
  return [
    tiles({
      'Backlog': count(totals.backlog),
      'In flight': count(totals.in_flight),
      'Oldest unfinished': elapsed(totals.oldest_age_ms),
      'Redeliveries': count(totals.redeliveries),
      'Members': count(summary.members),
      'Coordinator': brokerName(summary.coordinator),
    }),
    blocked.length > 0 && card({ name: 'Blocked dead letters', hint: 'These records stay unfinished until their dead letters are written.' }, table(blocked, {
      'Partition': partitionLink,
      '#Records': (row) => count(row.records),
      'Cause': (row) => row.error,
    })),
    card({ name: 'Partitions', hint: 'This is a share group.', controls: filterBox('Filter by topic') }, table(partitions, {
      'Partition': partitionLink,
      '#Start offset': (row) => count(row.start),
      '#End offset': (row) => count(row.end),
      '#Backlog': (row) => count(row.totals.backlog),
      '#In flight': (row) => count(row.totals.in_flight),
      '#Oldest unfinished': (row) => elapsed(row.totals.oldest_age_ms),
      '#Redeliveries': (row) => count(row.totals.redeliveries),
      '#Accepted': (row) => count(row.totals.accepted),
      '#Rejected': (row) => count(row.totals.rejected),
      '#Exhausted': (row) => count(row.totals.exhausted),
      '#Deleted': (row) => count(row.totals.deleted),
    }, filter ? NO_MATCH : 'The group has not read any partition.'), pager(paging)),
    exhausted.length > 0 && card({ name: 'Out of deliveries', hint: 'The records that the group gave up most recently.' }, table(exhausted, {
      'Partition': partitionLink,
      '#First offset': (row) => count(row.run.first),
      '#Last offset': (row) => count(row.run.last),
      'Given up at': (row) => dateTime(row.run.time_ms),
    })),
  ].filter(Boolean)
}

function committedOffsets({ summary, offsets }, paging, filter) {
  return [
    tiles({
      'Lag': count(summary.lag),
      'Without a commit': count(summary.uncommitted),
      'Members': count(summary.members),
      'Protocol': summary.protocol,
      'Coordinator': brokerName(summary.coordinator),
    }),
    card({ name: 'Partitions', hint: summary.uncommitted > 0 && UNCOMMITTED_HINT, controls: filterBox('Filter by topic') }, table(offsets, {
      'Partition': partitionLink,
      '#Committed offset': (row) => (row.committed === null && row.lag > 0 ? badge('None', 'warn') : count(row.committed)),
      '#End offset': (row) => count(row.end),
      '#Lag': (row) => count(row.lag),
      'Owner': ({ owner }) => owner && html('span', { title: `${owner[1]} on ${owner[2]}` }, owner[0]),
    }, filter ? NO_MATCH : 'No assigned partitions or committed offsets.'), pager(paging)),
  ]
}

export function group({ data, paging }, { filter }) {
  const { summary, members } = data
  const field = (index) => (member) => html('span', { title: member[index] }, member[index])
  return [
    title(link('Groups', 'groups'), [html('bdi', {}, summary.id), ' ', groupBadge(summary)]),
    ...(data.share ? shareProgress : committedOffsets)(data, paging, filter),
    card({ name: 'Members', hint: members.length < summary.members && `The first ${members.length}.` },
      table(members, { 'Client id': field(1), 'Host': field(2), 'Member id': field(0) }, 'No active members.')),
  ]
}

// The pages of consumer groups and share groups.

import { unlessUnknown } from './freshness.js'
import { by, pagedTable, table } from './table.js'
import {
  NO_MATCH, badge, brokerName, card, count, dateTime, elapsed, filterBox, html, link, named, tiles, title, topicHeader,
} from './ui.js'

const UNCOMMITTED_HINT = 'Without a committed offset, the lag counts from where the owner began to fetch, or else from the first record.'

const groupBadge = (state) => badge(state, { Stable: 'good', Empty: 'neutral' }[state] ?? 'warn')

const groupsCard = (body, filter, hint, ifEmpty) =>
  card({ name: 'Consumer groups', hint, controls: filterBox('Filter by id') }, pagedTable(body.data, body.paging, {
    'Group': by('id', (id) => link(id || '(empty id)', 'group', { name: id })),
    'State': by('state', groupBadge),
    '#Lag': by('lag', count),
    '#Behind': by('behind_ms', elapsed),
    'Cause': by('cause', (cause) => cause && badge(cause, 'warn')),
    '#Missed': by('missed', count),
    '#Members': by('members', count),
    ...(!hint && { '#Topics': by('topics', count) }),
    '#Protocol': by('protocol'),
    '#Coordinator': by('coordinator', brokerName),
  }, unlessUnknown(body, filter ? NO_MATCH : body.user ? 'There are no groups that you may describe.' : ifEmpty)))

export const groups = (body, { filter }) => [
  title('Groups'),
  groupsCard(body, filter, null, 'No consumer has joined a group or committed yet.'),
]

export const consumers = (body, { name, filter }) => [
  topicHeader(name, 'consumers'),
  groupsCard(body, filter, 'The groups that read this topic, and their lag in it.', 'No group reads this topic yet.'),
]

const partitionLink = by('topic', (name, { partition }) => link(`${name} / ${partition}`, 'partition', { name, partition }))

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
    blocked.length > 0 && card({ name: 'Blocked dead letters', hint: 'These records stay unfinished until their dead letters are written.' }, table('blocked', blocked, {
      'Partition': partitionLink,
      '#Records': by('records', count),
      'Cause': by('error', (error) => html('bdi', {}, error)),
    })),
    card({ name: 'Partitions', hint: 'This is a share group.', controls: filterBox('Filter by topic') }, pagedTable(partitions, paging, {
      'Partition': partitionLink,
      '#Start offset': by('start', count),
      '#End offset': by('end', count),
      '#Backlog': by('totals/backlog', count),
      '#In flight': by('totals/in_flight', count),
      '#Oldest unfinished': by('totals/oldest_age_ms', elapsed),
      '#Redeliveries': by('totals/redeliveries', count),
      '#Accepted': by('totals/accepted', count),
      '#Rejected': by('totals/rejected', count),
      '#Exhausted': by('totals/exhausted', count),
      '#Deleted': by('totals/deleted', count),
    }, filter ? NO_MATCH : 'The group has not read any partition.')),
    exhausted.length > 0 && card({ name: 'Out of deliveries', hint: 'The records that the group gave up most recently.' }, table('exhausted', exhausted, {
      'Partition': partitionLink,
      '#First offset': by('run/first', count),
      '#Last offset': by('run/last', count),
      'Given up at': by('run/time_ms', dateTime),
    })),
  ].filter(Boolean)
}

/** The broker puts commands in backticks. */
const finding = (tone, key, text) => text && html('li', { class: tone, 'data-key': key },
  html('span', {}, text.split('`').map((part, index) => html(index % 2 ? 'code' : 'bdi', {}, part))))

function committedOffsets({ summary, offsets, explanation, missed_explanation }, paging, filter) {
  return [
    tiles({
      'Lag': count(summary.lag),
      'Behind': elapsed(summary.behind_ms),
      'Catch-up': elapsed(summary.catch_up_ms),
      'Since last commit': elapsed(summary.commit_age_ms),
      'Members': count(summary.members),
      'Protocol': summary.protocol,
      'Coordinator': brokerName(summary.coordinator),
    }),
    explanation && card({ name: 'Diagnosis' }, html('ul', { class: 'findings' },
      finding(summary.cause ? 'warn' : 'good', 'cause', explanation), finding('bad', 'missed', missed_explanation))),
    card({ name: 'Partitions', hint: summary.uncommitted > 0 && UNCOMMITTED_HINT, controls: filterBox('Filter by topic') }, pagedTable(offsets, paging, {
      'Partition': partitionLink,
      '#Committed offset': by('committed', (offset, { lag, is_by_fetches }) => (offset === null && lag > 0 && !is_by_fetches ? badge('None', 'warn') : count(offset))),
      '#End offset': by('end', count),
      '#Lag': by('lag', count),
      '#Behind': by('behind_ms', elapsed),
      'Owner': by('owner/0', (id, { owner }) => owner && html('bdi', { title: `${owner[1]} on ${owner[2]}` }, id)),
    }, filter ? NO_MATCH : 'No assigned partitions or committed offsets.')),
  ].filter(Boolean)
}

export function group({ data, paging }, { filter }) {
  const { summary, members } = data
  return [
    title(link('Groups', 'groups'), [html('bdi', {}, summary.id), ' ', groupBadge(summary.state)]),
    ...(data.share ? shareProgress : committedOffsets)(data, paging, filter),
    card({ name: 'Members', hint: members.length < summary.members && `The first ${members.length}.` },
      table('members', members, { 'Client id': by('1', named), 'Host': by('2', named), 'Member id': by('0', named) }, 'No active members.')),
  ]
}

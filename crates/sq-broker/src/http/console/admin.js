// The pages of transactions, users and ACLs.

import { outage, unlessUnknown } from './freshness.js'
import { by, pagedTable } from './table.js'
import {
  NO_MATCH, UNKNOWN, badge, brokerName, card, count, dateTime, elapsed, empty, filterBox, html, link, named, tabs, tiles, title,
} from './ui.js'

const PHASES = {
  Empty: ['Idle', 'neutral'],
  Ongoing: ['Open', 'warn'],
  PrepareCommit: ['Committing', 'warn'],
  PrepareAbort: ['Aborting', 'warn'],
  CompleteCommit: ['Committed', 'good'],
  CompleteAbort: ['Aborted', 'neutral'],
}

export function transactions(body, { filter }) {
  const { data, paging, user } = body
  const hint = data.is_truncated
    ? 'There are too many ids to list. Use the filter to find the others.'
    : 'The last transaction of each id. An open one holds back read_committed consumers of its partitions.'
  const none = user ? 'There are no transactional ids that you may describe.' : 'No producer has used a transactional id yet.'
  const topic = ([name, partitions], index) => [index > 0 && ', ', link(name, 'topic', { name }), ` (${count(partitions)})`]
  const total = (value) => (outage(body) ? UNKNOWN : count(value))
  return [
    title('Transactions'),
    tiles({ 'Transactional ids': total(paging.total), 'Open': total(data.open), 'Open the longest': elapsed(data.longest_ms) }),
    card({ name: 'Transactional ids', hint, controls: filterBox('Filter by id') }, pagedTable(data.rows, paging, {
      'Id': by('id', named),
      'State': by('state', (state) => badge(...(PHASES[state] ?? [state, 'neutral']))),
      'Topics (partitions)': ({ topics }) => (Object.keys(topics).length ? Object.entries(topics).map(topic) : null),
      'Started': by('-started_ms', (ms) => ms && html('span', { class: 'words' }, dateTime(ms).slice(0, 19))),
      '#Open for': by('open_ms', elapsed),
      '#Timeout': by('timeout_ms', elapsed),
      '#Producer id': by('producer_id'),
      '#Epoch': by('epoch'),
      '#Coordinator': by('coordinator', brokerName),
    }, unlessUnknown(body, filter ? NO_MATCH : none))),
  ]
}

const securityHeader = (view) => [title('Security'), tabs({ users: 'Users', acls: 'ACLs' }, view)]
const denied = (name) => card({ name }, empty(`${name} require Describe on the cluster.`))

export function users({ data, paging }, { filter }) {
  const hint = 'The bootstrap user and clients that log in with a certificate are not listed.'
  const iterations = (hash) => by(`iterations/${hash}`, (value) => value && `${count(value)} iterations`)
  return [
    securityHeader('users'),
    !data ? denied('Users') : card({ name: 'SASL users', hint, controls: filterBox('Filter by name') }, pagedTable(data, paging, {
      'User': by('name', named),
      'SCRAM-SHA-256': iterations('Sha256'),
      'SCRAM-SHA-512': iterations('Sha512'),
      '#Own ACLs': by('acls', (acls, { name }) => (acls ? link(count(acls), 'acls', { filter: `User:${name}` }) : '0')),
    }, filter ? NO_MATCH : ['No users yet. Try ', html('code', {}, 'sq user add NAME')])),
  ]
}

export function acls({ data, paging }, { filter }) {
  if (!data) return [securityHeader('acls'), denied('ACLs')]
  const exempt = data.super_users?.length ? `super users (${data.super_users.join(', ')})` : 'super users'
  const hint = data.is_enforced
    ? `A request needs an ACL that allows it, and none that denies it. The bootstrap user and ${exempt} need none.`
    : 'Authorization is off, so every request is allowed. Set security.authorization = true to enforce ACLs.'
  return [
    securityHeader('acls'),
    card({ name: 'Access control list', hint, controls: filterBox('Principal or resource') }, pagedTable(data.rows, paging, {
      'Principal': by('principal', named),
      'Permission': by('allows', (allows) => (allows ? badge('Allow', 'good') : badge('Deny', 'bad'))),
      'Operation': by('operation'),
      'Resource': by('resource_type'),
      'Name': by('name', named),
      'Pattern': by('is_prefix', (isPrefix) => (isPrefix ? 'Prefixed' : 'Literal')),
      'Host': by('host', named),
    }, filter ? NO_MATCH : 'No ACLs.')),
  ]
}

// The pages of transactions, users and ACLs.

import {
  NO_MATCH, badge, card, count, dateTime, elapsed, empty, filterBox, html, link, pager, table, tabs, tiles, title,
} from './ui.js'

const PHASES = {
  Empty: ['Idle', 'neutral'],
  Ongoing: ['Open', 'warn'],
  PrepareCommit: ['Committing', 'warn'],
  PrepareAbort: ['Aborting', 'warn'],
  CompleteCommit: ['Committed', 'good'],
  CompleteAbort: ['Aborted', 'neutral'],
}

const named = (text) => html('bdi', { title: text }, text)

export function transactions({ data, paging, user }, { filter }) {
  const hint = data.is_truncated
    ? 'There are too many ids to list. Use the filter to find the others.'
    : 'The last transaction of each id. An open one holds back read_committed consumers of its partitions.'
  const none = user ? 'There are no transactional ids that you may describe.' : 'No producer has used a transactional id yet.'
  const topic = ([name, partitions], index) => [index > 0 && ', ', link(name, 'topic', { name }), ` (${count(partitions)})`]
  return [
    title('Transactions'),
    tiles({ 'Transactional ids': count(paging.total), 'Open': count(data.open), 'Open the longest': elapsed(data.longest_ms) }),
    card({ name: 'Transactional ids', hint, controls: filterBox('Filter by id') }, table(data.rows, {
      'Id': ({ id }) => named(id),
      'State': ({ state }) => badge(...(PHASES[state] ?? [state, 'neutral'])),
      'Topics (partitions)': ({ topics }) => (Object.keys(topics).length ? Object.entries(topics).map(topic) : null),
      'Started': ({ started_ms }) => started_ms && dateTime(started_ms).slice(0, 19),
      '#Open for': (row) => elapsed(row.open_ms),
      '#Timeout': (row) => elapsed(row.timeout_ms),
      '#Producer id': (row) => row.producer_id,
      '#Epoch': (row) => row.epoch,
      '#Coordinator': (row) => `Broker ${row.coordinator}`,
    }, filter ? NO_MATCH : none), pager(paging)),
  ]
}

const securityHeader = (view) => [title('Security'), tabs({ users: 'Users', acls: 'ACLs' }, view)]
const denied = (name) => card({ name }, empty(`${name} require Describe on the cluster.`))

export function users({ data, paging }, { filter }) {
  const hint = 'The bootstrap user and clients that log in with a certificate are not listed.'
  const iterations = (hash) => (row) => row.iterations[hash] && `${count(row.iterations[hash])} iterations`
  return [
    securityHeader('users'),
    !data ? denied('Users') : card({ name: 'SASL users', hint, controls: filterBox('Filter by name') }, table(data, {
      'User': ({ name }) => named(name),
      'SCRAM-SHA-256': iterations('Sha256'),
      'SCRAM-SHA-512': iterations('Sha512'),
      '#Own ACLs': ({ name, acls }) => (acls ? link(count(acls), 'acls', { filter: `User:${name}` }) : '0'),
    }, filter ? NO_MATCH : ['No users yet. Try ', html('code', {}, 'sq user add NAME')]), pager(paging)),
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
    card({ name: 'Access control list', hint, controls: filterBox('Principal or resource') }, table(data.rows, {
      'Principal': ({ principal }) => named(principal),
      'Permission': ({ allows }) => (allows ? badge('Allow', 'good') : badge('Deny', 'bad')),
      'Operation': (row) => row.operation,
      'Resource': (row) => row.resource_type,
      'Name': ({ name }) => named(name),
      'Pattern': ({ is_prefix }) => (is_prefix ? 'Prefixed' : 'Literal'),
      'Host': (row) => row.host,
    }, filter ? NO_MATCH : 'No ACLs.'), pager(paging)),
  ]
}

// The pages of clients and their quotas.

import {
  NO_MATCH, amount, badge, bytes, card, count, empty, filterBox, html, pager, table, tabs, tiles, title,
} from './ui.js'

const header = (view) => [title('Clients'), tabs({ clients: 'Usage', quotas: 'Quotas' }, view)]
const named = (text) => html('bdi', { title: text }, text)
const byteRate = (value) => (value == null ? null : `${bytes(Number(value))}/s`)

export function clients({ data, paging }, { filter }) {
  if (!data) return [header('clients'), card({ name: 'Clients' }, empty('Clients require Describe on the cluster.'))]
  const hint = 'Rates of the last 10 to 20 seconds, summed over brokers. Throttled clients come first, then the busiest.'
  return [
    header('clients'),
    tiles({ 'Clients': count(paging.total), 'Throttled': count(data.throttled) }),
    card({ name: 'Clients', hint, controls: filterBox('User or client id') }, table(data.rows, {
      'User': ({ user }) => named(user),
      'Client id': ({ client_id }) => (client_id == null ? html('span', { class: 'neutral' }, 'All others') : named(client_id)),
      'State': ({ is_throttled }) => (is_throttled ? badge('Throttled', 'warn') : badge('Not throttled', 'neutral')),
      '#Produced': ({ per_second }) => byteRate(per_second.produced_bytes),
      '#Fetched': ({ per_second }) => byteRate(per_second.fetched_bytes),
      '#Requests': ({ per_second }) => `${amount(per_second.requests)}/s`,
    }, filter ? NO_MATCH : 'No client has sent a request in the last five minutes.'), pager(paging)),
    card({ name: 'Addresses with the most connections' }, table(data.addresses, {
      'Address': (row) => row.address,
      'Broker': (row) => `Broker ${row.broker}`,
      '#Connections': (row) => count(row.connections),
    }, 'No connections.')),
  ]
}

export function quotas({ data, paging }, { filter }) {
  if (!data) return [header('quotas'), card({ name: 'Quotas' }, empty('Quotas require DescribeConfigs on the cluster.'))]
  const number = (key, unit) => ({ values }) => values[key] && `${Number(values[key])}${unit}`
  return [
    header('quotas'),
    card({ name: 'Quotas', hint: 'Each broker allows the whole rate.', controls: filterBox('Filter by name') }, table(data, {
      'Entity': ({ entity }) => named(entity),
      '#Produce': ({ values }) => byteRate(values.producer_byte_rate),
      '#Fetch': ({ values }) => byteRate(values.consumer_byte_rate),
      '#Request time': number('request_percentage', '%'),
      '#Partition changes': number('controller_mutation_rate', '/s'),
      '#New connections': number('connection_creation_rate', '/s'),
    }, filter ? NO_MATCH : ['No quotas. Try ', html('code', {}, 'sq quota set --default-user producer_byte_rate=10MiB')]), pager(paging)),
  ]
}

// The pages of clients and their quotas.

import { outage, unlessUnknown } from './freshness.js'
import { by, pagedTable, table } from './table.js'
import {
  NO_MATCH, UNKNOWN, badge, brokerName, byteRate, card, count, empty, filterBox, html, named, rate, tabs, tiles, title,
} from './ui.js'

const header = (view) => [title('Clients'), tabs({ clients: 'Usage', quotas: 'Quotas' }, view)]

export function clients(body, { filter }) {
  const { data, paging } = body
  if (!data) return [header('clients'), card({ name: 'Clients' }, empty('Clients require Describe on the cluster.'))]
  const hint = 'Rates of the last 10 to 20 seconds, summed over brokers. Throttled clients come first, then the busiest.'
  const total = (value) => (outage(body) ? UNKNOWN : count(value))
  return [
    header('clients'),
    tiles({ 'Clients': total(paging.total), 'Throttled': total(data.throttled) }),
    card({ name: 'Clients', hint, controls: filterBox('User or client id') }, pagedTable(data.rows, paging, {
      'User': by('user', named),
      'Client id': by('client_id', (id) => (id == null ? html('span', { class: 'neutral' }, 'All others') : named(id))),
      'State': by('-is_throttled', (isThrottled) => (isThrottled ? badge('Throttled', 'warn') : badge('Not throttled', 'neutral'))),
      '#Produced': by('per_second/produced_bytes', byteRate),
      '#Fetched': by('per_second/fetched_bytes', byteRate),
      '#Requests': by('per_second/requests', rate),
    }, unlessUnknown(body, filter ? NO_MATCH : 'No client has sent a request in the last five minutes.'))),
    card({ name: 'Addresses with the most connections' }, table('addresses', data.addresses, {
      'Address': by('address', named),
      'Broker': by('broker', brokerName),
      '#Connections': by('connections', count),
    }, unlessUnknown(body, 'No connections.'))),
  ]
}

export function quotas({ data, paging }, { filter }) {
  if (!data) return [header('quotas'), card({ name: 'Quotas' }, empty('Quotas require DescribeConfigs on the cluster.'))]
  const number = (unit) => (value) => value && `${Number(value)}${unit}`
  return [
    header('quotas'),
    card({ name: 'Quotas', hint: 'Each broker allows the whole rate.', controls: filterBox('Filter by name') }, pagedTable(data, paging, {
      'Entity': by('entity', named),
      '#Produce': by('values/producer_byte_rate', byteRate),
      '#Fetch': by('values/consumer_byte_rate', byteRate),
      '#Request time': by('values/request_percentage', number('%')),
      '#Partition changes': by('values/controller_mutation_rate', number('/s')),
      '#New connections': by('values/connection_creation_rate', number('/s')),
    }, filter ? NO_MATCH : ['No quotas. Try ', html('code', {}, 'sq quota set --default-user producer_byte_rate=10MiB')])),
  ]
}

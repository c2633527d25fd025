// DOM and request helpers, formats and shared components. Strings always become text nodes, never markup.

const TIMEOUT_MS = 20_000
/** Above the longest topic name. */
const MAX_NAME_LENGTH = 256

function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value != null && value !== false) node.setAttribute(name, value)
  }
  node.append(...children.flat(Infinity).filter((child) => child != null && child !== false))
  return node
}

export const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children)
export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children)

/** Parses `#/view?key=value`. */
export function route() {
  const [view, query] = location.hash.slice(2).split('?')
  return { view: view || 'overview', params: Object.fromEntries(new URLSearchParams(query)) }
}

const encode = (params) => String(new URLSearchParams(Object.entries(params).filter(([, value]) => value != null)))

/** Where `sessionStorage` has the token. Behind a proxy, several brokers share one origin. */
export const TOKEN = `token ${location.pathname}`
export const isLoopback = ({ hostname }) => /^(localhost|127[.\d]+|\[::1\])$/.test(hostname)

export const request = (path, options, ...signals) =>
  fetch(`api/${path}`, { ...options, signal: AbortSignal.any([...signals, AbortSignal.timeout(TIMEOUT_MS)]) }).catch((cause) => {
    throw new Error('The broker does not answer.', { cause })
  })

export function get(view, params, ...signals) {
  // No header without a token: it would replace the credentials for a reverse proxy.
  const headers = TOKEN in sessionStorage ? { Authorization: `Bearer ${sessionStorage[TOKEN]}` } : {}
  return request(`${encodeURIComponent(view)}?${encode(params)}`, { headers }, ...signals)
}

/** Why a request failed. A proxy sends a page of HTML instead of a sentence. */
export async function reason(response) {
  const text = response.headers.get('Content-Type')?.startsWith('text/plain') && (await response.text()).trim().slice(0, 300)
  return text ? text[0].toUpperCase() + text.slice(1).replace(/\.?$/, '.') : `A proxy answers with status ${response.status}.`
}

export async function getPage(params, ...signals) {
  const response = await get('search', params, ...signals)
  if (!response.ok) throw new Error(await reason(response), { cause: response.status })
  return response.json()
}

export function href(view, params = {}) {
  const query = encode(params)
  return `#/${view}${query && '?'}${query}`
}

/** The current page with some parameters changed. */
export const amend = (changes) => href(route().view, { ...route().params, ...changes })

export const UNKNOWN = '–'
export const NO_MATCH = 'Nothing matches the filter.'
export const count = (value) => value?.toLocaleString('en-US') ?? UNKNOWN
export const brokerName = (id) => (id == null ? UNKNOWN : `Broker ${id}`)
export const brokerNames = (ids) => `broker${ids.length > 1 ? 's' : ''} ${ids.join(', ')}`
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`
export const sum = (values) => values.reduce((total, value) => total + value, 0)

function scaled(value, step, units) {
  if (value == null) return UNKNOWN
  let unit = 0
  for (; value >= step && unit < units.length - 1; unit++) value /= step
  return `${Number(value.toFixed(value < 100 ? 1 : 0))} ${units[unit]}`
}

export const bytes = (value) => scaled(value, 1024, ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'])
export const duration = (micros) => scaled(micros, 1000, ['µs', 'ms', 's'])
export const amount = (value) => scaled(value, 1000, ['', 'k', 'M', 'G']).trim()
export const byteRate = (value) => (value == null ? UNKNOWN : `${bytes(Number(value))}/s`)
export const rate = (value) => (value == null ? UNKNOWN : `${amount(value)}/s`)

export function elapsed(ms) {
  const [unit, name] = [[86_400_000, 'd'], [3_600_000, 'h'], [60_000, 'min']].find(([unit]) => ms >= unit) ?? []
  return unit ? `${Number((ms / unit).toFixed(1))} ${name}` : duration(ms && ms * 1000)
}

/** Local time. A producer can set a timestamp that is no date. */
export function dateTime(ms) {
  const local = new Date(ms - new Date(ms).getTimezoneOffset() * 60_000)
  return local.toJSON()?.replace('T', ' ').slice(0, -1) ?? String(ms)
}

const shortened = (text) => (text?.length > MAX_NAME_LENGTH ? `${text.slice(0, MAX_NAME_LENGTH)}…` : text)
export const named = (text) => html('bdi', { title: text }, shortened(text))
export const link = (text, view, params) => html('a', { href: href(view, params), title: text, 'data-key': text }, shortened(text))
export const badge = (text, tone) => html('span', { class: `badge ${tone}` }, text)
export const empty = (...content) => html('p', { class: 'empty' }, content)
export const title = (...parts) =>
  html('h1', {}, parts.map((part, index) => [index > 0 && html('span', { class: 'separator' }, ' / '), part]))

/** A link that changes parameters. Without `changes` it is disabled, but can keep the focus. */
export const button = (text, changes, isCurrent) => html('a', {
  'class': 'button',
  'data-key': text,
  'aria-current': isCurrent,
  ...(changes ? { href: amend(changes) } : { 'role': 'link', 'aria-disabled': 'true', 'tabindex': -1 }),
}, text)

export const tabs = (names, current, params) => html('nav', { class: 'tabs' }, Object.entries(names).map(([view, text]) =>
  html('a', { href: href(view, params), 'aria-current': view === current && 'page' }, text)))

export const topicHeader = (name, view) => [
  title(link('Topics', 'topics'), name),
  tabs({ topic: 'Partitions', records: 'Records', consumers: 'Consumer groups', settings: 'Settings' }, view, { name }),
]

export function tiles(values) {
  const tile = ([name, value]) => html('div', { class: 'card' }, html('dt', {}, name), html('dd', {}, value))
  return html('dl', { class: 'tiles' }, Object.entries(values).map(tile))
}

export function card({ name, key = name, hint, controls }, ...content) {
  const label = html('div', {}, html('h2', {}, name), hint && html('p', {}, hint))
  const heading = html('div', { class: 'heading' }, label, html('div', { class: 'controls' }, controls))
  return html('section', { 'class': 'card', 'data-key': key, 'tabindex': -1 }, heading, content)
}

export const filterBox = (label) =>
  html('input', { type: 'search', placeholder: label, 'aria-label': label, value: route().params.filter })

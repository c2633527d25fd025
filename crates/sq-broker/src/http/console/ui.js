// DOM and request helpers, formats and shared components. Strings always become text nodes, never markup.

const TIMEOUT_MS = 20_000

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

/** Makes `node` equal `wanted` in place, so that a refresh keeps focus, selection and scrolling. */
export function patch(node, wanted) {
  if (node.isEqualNode(wanted)) return
  if (node.nodeName !== wanted.nodeName || !node.attributes) return node.replaceWith(wanted)
  for (const name of node.getAttributeNames()) if (!wanted.hasAttribute(name)) node.removeAttribute(name)
  for (const { name, value } of wanted.attributes) node.setAttribute(name, value)
  const [present, children] = [[...node.childNodes], [...wanted.childNodes]]
  children.forEach((child, index) => (present[index] ? patch(present[index], child) : node.append(child)))
  present.slice(children.length).forEach((child) => child.remove())
}

/** Parses `#/view?key=value`. */
export function route() {
  const [view, query] = location.hash.slice(2).split('?')
  return { view: view || 'overview', params: Object.fromEntries(new URLSearchParams(query)) }
}

const encode = (params) => String(new URLSearchParams(Object.entries(params).filter(([, value]) => value != null)))

// No header without a token: it would replace the credentials for a reverse proxy.
export const authorization = () => (sessionStorage.token ? { Authorization: `Bearer ${sessionStorage.token}` } : {})

export const get = (view, params, ...signals) => fetch(`api/${encodeURIComponent(view)}?${encode(params)}`, {
  headers: authorization(),
  signal: AbortSignal.any([...signals, AbortSignal.timeout(TIMEOUT_MS)]),
})

export async function getPage(params) {
  const response = await get('search', params)
  if (!response.ok) throw new Error((await response.text()).trim(), { cause: response.status })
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

export function elapsed(ms) {
  const [unit, name] = [[86_400_000, 'd'], [3_600_000, 'h'], [60_000, 'min']].find(([unit]) => ms >= unit) ?? []
  return unit ? `${Number((ms / unit).toFixed(1))} ${name}` : duration(ms && ms * 1000)
}

/** Local time. A producer can set a timestamp that is no date. */
export function dateTime(ms) {
  const local = new Date(ms - new Date(ms).getTimezoneOffset() * 60_000)
  return local.toJSON()?.replace('T', ' ').slice(0, -1) ?? String(ms)
}

export const link = (text, view, params) => html('a', { href: href(view, params), title: text }, text)
export const badge = (text, tone) => html('span', { class: `badge ${tone}` }, text)
export const empty = (...content) => html('p', { class: 'empty' }, content)
export const title = (...parts) =>
  html('h1', {}, parts.map((part, index) => [index > 0 && html('span', { class: 'separator' }, ' / '), part]))

/** A link that changes parameters; disabled without `changes`. */
export const button = (text, changes, isCurrent) =>
  html(changes ? 'a' : 'span', { class: 'button', href: changes && amend(changes), 'aria-current': isCurrent }, text)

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

export function card({ name, hint, controls }, ...content) {
  const label = html('div', {}, html('h2', {}, name), hint && html('p', {}, hint))
  const heading = html('div', { class: 'heading' }, label, html('div', { class: 'controls' }, controls))
  return html('section', { class: 'card' }, heading, content)
}

/** `columns` maps headings to cell functions. A heading that starts with `#` is right-aligned. */
export function table(rows, columns, ...ifEmpty) {
  if (rows.length === 0) return empty(ifEmpty)
  const line = (tag, content) =>
    html('tr', {}, Object.keys(columns).map((key) => html(tag, { class: key[0] === '#' && 'number' }, content(key))))
  const head = html('thead', {}, line('th', (key) => key.replace('#', '')))
  const body = html('tbody', {}, rows.map((row) => line('td', (key) => columns[key](row) ?? UNKNOWN)))
  return html('div', { class: 'scroll' }, html('table', {}, head, body))
}

export const filterBox = (label) =>
  html('input', { type: 'search', placeholder: label, 'aria-label': label, value: route().params.filter })

export function pager({ page, size, total }) {
  const last = Math.min(total, (page + 1) * size)
  return total > size && html('div', { class: 'controls pager' },
    html('p', {}, `${count(page * size + 1)}–${count(last)} of ${count(total)}`),
    button('Previous', page > 0 && { page: page - 1 }),
    button('Next', last < total && { page: page + 1 }))
}

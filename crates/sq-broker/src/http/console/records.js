// The records page. The URL holds the search, and `session` what it has found.

import { FORMATS, absent, bestFormat, block, decode, preview } from './payload.js'
import { badge, bytes, count, dateTime, empty, get, href, html, route, topicHeader } from './ui.js'

const MAX_ROWS = 500
const HOUR_MS = 3_600_000
const STARTS = { newest: 'Newest', tail: 'Live tail', oldest: 'Oldest', offset: 'Offset', time: 'Time' }
const STATES = {
  'aborted': ['Aborted', 'bad'],
  'unstable': ['Not yet stable', 'warn'],
  'commit-marker': ['Commit marker', 'neutral'],
  'abort-marker': ['Abort marker', 'neutral'],
}

let session, submitted
let redraw = () => {}

const idOf = ({ partition, offset }) => `${partition}:${offset}`
const timestamp = ({ timestamp_ms }) => (timestamp_ms < 0 ? absent('no timestamp') : dateTime(timestamp_ms))
const isMarker = ({ state }) => state.endsWith('marker')
const hasRest = ({ rest, is_limited }) => (rest && rest.start < rest.end) || is_limited
const matching = (test) => Object.entries(session.partitions).filter(([, progress]) => test(progress))

function query({ name, partition, from, offset, time, key, uncommitted }) {
  const [first, last = first] = partition?.split('-').map((text) => text.trim()) ?? []
  const start = { oldest: { offset: 0 }, offset: { offset: offset?.replace(/[, ]/g, '') || 0 }, time: { time } }[from]
  return { name, first, last, key, uncommitted, ...start }
}

async function search(params) {
  const response = await get('search', params)
  if (!response.ok) throw new Error((await response.text()).trim(), { cause: response.status })
  const page = await response.json()
  page.rows = page.rows.map((row) => ({ ...row, key: decode(row.key), value: decode(row.value) }))
  return page
}

/** Loads the next page. A tail instead loads the newest records that arrived since its last page. */
async function loadMore(own) {
  if (own.isLoading) return
  own.isLoading = true
  const isTail = own.params.from === 'tail'
  const ranges = Object.entries(own.partitions).filter(([, { rest }]) => rest)
    .map(([partition, { rest, end }]) => `${partition}:${isTail ? `${end}:` : `${rest.start}:${rest.end}`}`)
  try {
    const { rows, partitions } = await search({ ...query(own.params), ranges: ranges.join(',') })
    for (const [partition, progress] of Object.entries(partitions)) {
      const before = own.partitions[partition]
      own.hasSkipped ||= isTail && before?.rest && progress.rest && hasRest(progress)
      own.partitions[partition] = { ...progress, rest: progress.rest ?? before?.rest, end: progress.end ?? before?.end }
    }
    own.rows = isTail ? [...rows, ...own.rows].slice(0, MAX_ROWS) : [...own.rows, ...rows].slice(-MAX_ROWS)
    own.error = null
  } catch (error) {
    own.error = error.message
    own.isRefused = [400, 403].includes(error.cause)
  }
  own.isLoading = false
  own.hasLoaded = true
  redraw()
}

async function openRecord(own, id) {
  const [partition, offset] = id.split(':')
  const detail = (own.detail = { id, formats: {} })
  const ranges = `${id}:${Number(offset) + 1}`
  try {
    const params = { name: own.params.name, first: partition, last: partition, offset, ranges }
    const { rows: [row], partitions } = await search({ ...params, uncommitted: true, detailed: true })
    detail.row = row && { ...row, headers: row.headers.map((header) => header.map(decode)) }
    detail.error = row ? row.error : (partitions[partition].error ?? 'The record has been deleted or compacted.')
  } catch (error) {
    detail.error = error.message
  }
  redraw()
}

/** Follows every refresh of the page. Without `params`, the page was left. */
export function poll(params, draw) {
  redraw = draw
  if (!params) return void (session = null)
  if (session?.hash !== location.hash) {
    session = { hash: location.hash, params, rows: [], partitions: {} }
    redraw()
    // After Back or a link, the form must show the new search.
    if (submitted !== location.hash) document.querySelector('#search').reset()
    submitted = null
  }
  if (!session.hasLoaded || (params.from === 'tail' && !session.isRefused)) loadMore(session)
}

function submit(form) {
  const { partition, from, offset, time, key, uncommitted } = Object.fromEntries(new FormData(form))
  const { name } = route().params
  const start = { offset: { offset }, time: { time: new Date(time).getTime() } }[from]
  submitted = href('records', { name, partition: partition.trim() || null, from, ...start, key: key || null, uncommitted })
  if (submitted !== location.hash) return void (location.hash = submitted)
  session = null
  poll(route().params, redraw)
}

export function listen(main) {
  main.addEventListener('submit', (event) => {
    event.preventDefault()
    submit(event.target)
  })
  main.addEventListener('change', ({ target }) => target.matches('select, [type=checkbox]') && target.form.requestSubmit())
  main.addEventListener('click', ({ target }) => {
    const { record, field, format, more } = target.closest('[data-record], [data-format], [data-more]')?.dataset ?? {}
    if (more) loadMore(session)
    else if (format) session.detail.formats[field] = format
    // Selecting a row's text must not open it.
    else if (!record || !(target.matches('button') || document.getSelection().isCollapsed)) return
    else if (session.detail?.id === record) session.detail = null
    else openRecord(session, record)
    redraw()
  })
}

function form({ partitions, max_partitions }, params) {
  const from = params.from ?? 'newest'
  const field = (label, control, hidden) => html('label', { hidden: hidden && '' }, label, control)
  const input = (name, attributes) => html('input', { name, value: params[name], autocomplete: 'off', ...attributes })
  const option = ([value, text]) => html('option', { value, selected: value === from && '' }, text)
  const time = dateTime(Number(params.time ?? Math.floor(Date.now() / HOUR_MS - 1) * HOUR_MS)).slice(0, 19)
  return html('form', { id: 'search', class: 'card' },
    field('Start at', html('select', { name: 'from' }, Object.entries(STARTS).map(option))),
    field('First offset', input('offset', { placeholder: 0, pattern: '[0-9, ]*', size: 12 }), from !== 'offset'),
    field('Local time', input('time', { type: 'datetime-local', step: 1, value: time, required: from === 'time' && '' }), from !== 'time'),
    field('Partitions', input('partition', {
      placeholder: partitions > max_partitions ? `0-${max_partitions - 1}` : 'All',
      title: `A partition or a range within 0-${partitions - 1}`,
      pattern: ' *[0-9]+( *- *[0-9]+)? *',
      size: 8,
    })),
    field('Key contains', input('key', { placeholder: 'Text, or hex after 0x' })),
    html('label', { class: 'check' },
      input('uncommitted', { type: 'checkbox', value: 'true', checked: params.uncommitted === 'true' && '' }),
      'Include uncommitted'),
    html('button', { class: 'primary' }, 'Search'))
}

function payloadSection(name, payload, formats, width) {
  const format = payload && (formats[name] ?? bestFormat(payload))
  const choice = ([id, text]) => html('button', {
    'data-field': name, 'data-format': id, 'aria-pressed': String(id === format), disabled: id === 'json' && !payload.isJson && '',
  }, text)
  const heading = html('h3', {}, name, ' ', payload?.size ? html('span', {}, bytes(payload.size)) : preview(payload))
  return html('section', { 'aria-label': name },
    html('div', { class: 'heading' }, heading, payload?.size > 0 && html('div', { class: 'controls' }, Object.entries(FORMATS).map(choice))),
    payload?.size > 0 && block(payload, format, width))
}

function details({ row, error, formats }, width) {
  if (error || !row) return html('p', { class: error && 'bad' }, error ?? 'Loading…')
  const header = (fields) => html('tr', {}, fields.map((field) => html('td', {}, preview(field, Infinity))))
  const shown = row.headers.length < row.header_count ? `the first ${row.headers.length} of ` : ''
  return [
    html('p', {}, `Partition ${row.partition} · Timestamp ${row.timestamp_ms} · Compression ${row.compression} `,
      STATES[row.state] && badge(...STATES[row.state])),
    payloadSection('Key', row.key, formats, width),
    payloadSection('Value', row.value, formats, width),
    row.header_count > 0 && html('section', { 'aria-label': 'Headers' },
      html('h3', {}, 'Headers ', html('span', {}, shown + count(row.header_count))),
      html('table', { class: 'headers' }, html('tbody', {}, row.headers.map(header)))),
  ]
}

function valueCell(row) {
  if (row.error) return html('span', { class: 'bad wrapped' }, row.error)
  const value = !isMarker(row) && (row.value ? preview(row.value) : badge('Tombstone', 'neutral'))
  return [STATES[row.state] && [badge(...STATES[row.state]), ' '], value]
}

function recordsTable({ rows, detail }, width) {
  const cell = (content, name) => html('td', { class: name }, content)
  const line = (row) => {
    const [id, hasData] = [idOf(row), !isMarker(row) && !row.error]
    const isOpen = detail?.id === id
    return [
      html('tr', { 'data-record': hasData && id, class: isOpen && 'open' },
        cell([hasData && html('button', { 'aria-expanded': String(isOpen), 'aria-label': `Record ${id}` }),
          html('span', { class: 'time' }, timestamp(row))]),
        cell(row.partition, 'number'),
        cell(count(row.offset), 'number'),
        cell(hasData && preview(row.key)),
        cell(valueCell(row)),
        cell(hasData && row.value && bytes(row.value.size), 'number'),
        cell(row.header_count > 0 && count(row.header_count), 'number')),
      isOpen && html('tr', { class: 'detail' }, html('td', { colspan: 7 }, html('div', {}, details(detail, width)))),
    ]
  }
  const names = ['#Partition', '#Offset', 'Key', 'Value', '#Size', '#Headers']
  const head = html('tr', {},
    html('th', {}, html('span', { class: 'time' }, 'Local time')),
    names.map((name) => html('th', { class: name[0] === '#' && 'number' }, name.replace('#', ''))))
  return html('div', { class: 'scroll' }, html('table', { class: 'records' }, html('thead', {}, head), html('tbody', {}, rows.map(line))))
}

function partitionNames(entries) {
  const ids = entries.map(([id]) => id)
  return `Partition${ids.length > 1 ? 's' : ''} ${ids.slice(0, 10).join(', ')}${ids.length > 10 ? ` and ${ids.length - 10} more` : ''}`
}

function warnings({ partitions, max_partitions }) {
  const errors = Map.groupBy(matching(({ error }) => error), ([, { error }]) => error)
  const [held, limited] = [matching(({ held_back }) => held_back), matching(({ is_limited }) => is_limited)]
  const searched = Object.keys(session.partitions)
  return [
    session.rows.length > 0 && session.error,
    ...[...errors].map(([error, entries]) => `${partitionNames(entries)}: ${error}`),
    held.length > 0 && `${partitionNames(held)}: An open transaction hides the newest records. Include uncommitted records to see them.`,
    limited.length > 0 && `${partitionNames(limited)}: The search stopped at its limit, and more records may match.`,
    session.hasSkipped && 'Records arrived faster than the tail shows them, so some were skipped.',
    searched.length === max_partitions && partitions > max_partitions &&
      `These are partitions ${searched[0]}-${searched.at(-1)} of ${count(partitions)}. Enter another range to see the others.`,
  ].filter(Boolean).map((text) => html('p', { class: 'note' }, text))
}

function results(data, params, width) {
  if (!session?.hasLoaded) return empty('Searching…')
  const { rows, error, isLoading } = session
  if (error && rows.length === 0) return empty(error)
  const isTail = params.from === 'tail'
  const hasMore = matching(hasRest).length > 0
  const order = ['oldest', 'offset', 'time'].includes(params.from) ? 'oldest' : 'newest'
  const nothing = isTail ? 'Waiting for records.' : hasMore ? 'No records found so far.' : 'No records found.'
  const status = rows.length === MAX_ROWS ? `The last ${MAX_ROWS} loaded` : `${rows.length} loaded`
  return [
    html('div', { class: 'heading' },
      html('h2', {}, 'Records ', isTail && badge('Live', 'good')),
      rows.length > 0 && html('p', {}, `${status}, ${order} first`)),
    html('div', {}, warnings(data)),
    rows.length > 0 ? recordsTable(session, width) : empty(nothing),
    !isTail && hasMore && html('div', { class: 'controls more' },
      html('button', { 'data-more': true, disabled: isLoading && '' }, isLoading ? 'Searching…' : 'Load more')),
  ]
}

export const records = ({ data }, params, width) => [
  topicHeader(params.name, 'records'),
  form(data, params),
  html('section', { class: 'card' }, results(data, params, width)),
]

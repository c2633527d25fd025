// The records page. The URL holds the search or names one record, and `session` has what was found.

import { at, copy, isSameRecord, readLines, save } from './export.js'
import { absent, bestFormat, block, decode, formatsOf, preview, wholeText } from './payload.js'
import { badge, bytes, count, dateTime, empty, getPage, href, html, route, sum, topicHeader } from './ui.js'

const MAX_ROWS = 500
const HOUR_MS = 3_600_000
const STARTS = { newest: 'Newest', tail: 'Live tail', oldest: 'Oldest', offset: 'Offset', time: 'Time' }
const READINGS = { auto: 'Automatic', integer: 'Integers', raw: 'Stored bytes' }
const RAW = { key_format: 'raw', value_format: 'raw' }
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
const hasData = (row) => !isMarker(row) && !row.error
const isDecoded = ({ key, value }) => Boolean(key?.decoded || value?.decoded)
const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`
const isOldestFirst = ({ from }) => ['oldest', 'offset', 'time'].includes(from)
const hasFilter = ({ key, value, header }) => Boolean(key || value || header)
const source = ({ name, key_format, value_format }) => ({ name, key_format, value_format })
const hasRest = ({ rest, is_limited }) => (rest && rest.start < rest.end) || is_limited
const matching = (test) => Object.entries(session.partitions).filter(([, progress]) => test(progress))

function query({ partition, from, offset, time, key, value, header, uncommitted, ...params }) {
  const [first, last = first] = partition?.split('-').map((text) => text.trim()) ?? []
  const start = { oldest: { offset: 0 }, offset: { offset: offset?.replace(/[, ]/g, '') || 0 }, time: { time } }[from]
  return { ...source(params), first, last, key, value, header, uncommitted, ...start }
}

async function search(params) {
  const page = await getPage(params)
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
      own.searched += progress.counts?.searched ?? 0
      own.undecoded += progress.counts?.undecoded ?? 0
      if (progress.counts?.undecoded) own.decodeError = progress.decode_error
    }
    own.hasUnreadable ||= rows.some((row) => row.error)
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

/** Shows the record that `wanted` describes, or why it cannot. */
async function openRecord(own, wanted) {
  const detail = (own.detail = { id: idOf(wanted), formats: {} })
  try {
    const { rows: [row], partitions } = await search({ ...source(own.params), ...at(wanted), detailed: true })
    const { error, end } = partitions[wanted.partition]
    if (row?.error || error) detail.error = row?.error ?? error
    else if (!row && wanted.offset >= end) detail.error = 'The record is gone. The partition ends before its offset.'
    else if (!row) detail.error = 'The record is gone. It has been deleted or compacted.'
    else if (!isSameRecord(row, wanted)) detail.error = 'The record is gone. Another one has its offset now.'
    else detail.row = { ...row, headers: row.headers.map((header) => header.map(decode)) }
  } catch (error) {
    detail.error = error.message
  }
  redraw()
}

const linkTo = (row, topic) =>
  href('records', { ...source(session.params), topic_id: topic.id, record: [idOf(row), row.timestamp_ms, row.checksum ?? '-'].join(':') })

function openLink(own) {
  const [isValid, partition, offset, timestamp_ms, checksum] = own.params.record.match(/^(\d+):(\d+):(-?\d+):(?:(\d+)|-)$/) ?? []
  if (isValid) return openRecord(own, { partition: Number(partition), offset, timestamp_ms, checksum })
  own.detail = { error: 'The link is incomplete.' }
  redraw()
}

/** Copies a link to the open record, its line of JSON, its key or its value. */
async function copyPart({ detail, params }, { copy: part, link, as }) {
  const text = async () => {
    if (link) return new URL(link, location.href).href
    if (as) return wholeText(detail.row[part], as)()
    // Kept, because a browser may allow copying only right after a click.
    return (detail.line ??= await (await readLines({ ...source(params), ...RAW }, [detail.row])).blob.text())
  }
  detail.copied = { text: 'Copying…' }
  try {
    await copy(await text())
    detail.copied = { text: `Copied the ${part}.` }
  } catch (error) {
    detail.copied = { text: `Nothing was copied. ${error.message}`, isFailure: true }
  }
  redraw()
}

async function download(own, isDecodedForm) {
  const rows = own.params.record ? [own.detail.row] : own.rows.filter(hasData)
  const report = (state) => {
    own.download = state
    redraw()
  }
  try {
    const { blob, undecoded } = await readLines({ ...source(own.params), ...(!isDecodedForm && RAW) }, rows, (done) => {
      if (own !== session) throw new Error('The page was left.')
      report({ text: `Reading record ${done + 1} of ${rows.length}…`, isBusy: true })
    })
    save(blob, `${own.params.name}${isDecodedForm ? '-decoded' : ''}.jsonl`)
    const uncommitted = rows.filter(({ state }) => state !== 'committed').length
    const sentences = [
      `Downloaded the ${plural(rows.length, 'record')} on this page (${bytes(blob.size)}).`,
      undecoded > 0 && `${count(undecoded)} could not be decoded.`,
      uncommitted > 0 && `The file does not mark its ${plural(uncommitted, 'uncommitted record')}.`,
      own.rows.some(({ error }) => error) && 'The offsets that cannot be shown are missing.',
    ]
    report({ text: sentences.filter(Boolean).join(' ') })
  } catch (error) {
    report({ text: `Nothing was downloaded. ${error.message}`, isFailure: true })
  }
}

/** Follows every refresh of the page. Without `params`, the page was left. */
export function poll(params, draw) {
  redraw = draw
  if (!params) return void (session = null)
  // The URL may already be another than the one that this refresh was for.
  const hash = href('records', params)
  if (session?.hash !== hash) {
    session = { hash, params, rows: [], partitions: {}, searched: 0, undecoded: 0 }
    redraw()
    // After Back or a link, the form must show the new search.
    if (submitted !== hash) document.querySelector('#search')?.reset()
    submitted = null
    if (params.record) openLink(session)
  }
  if (params.record) return
  if (!session.hasLoaded || (params.from === 'tail' && !session.isRefused)) loadMore(session)
}

function submit(form) {
  const { partition, from, offset, time, key, value, header, uncommitted, ...formats } = Object.fromEntries(new FormData(form))
  const { name } = route().params
  const start = { offset: { offset }, time: { time: new Date(time).getTime() } }[from]
  const filters = { key: key || null, value: value || null, header: header || null }
  const chosen = Object.fromEntries(Object.entries(formats).filter(([, format]) => format !== 'auto'))
  submitted = href('records', { name, partition: partition.trim() || null, from, ...start, ...filters, ...chosen, uncommitted })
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
    const data = target.closest('[data-record], [data-format], [data-more], [data-copy], [data-download]')?.dataset ?? {}
    const { record, field, format, more } = data
    if (more) loadMore(session)
    else if (data.copy) copyPart(session, data)
    else if (data.download) download(session, data.download === 'decoded')
    else if (format) session.detail.formats[field] = format
    // Selecting a row's text must not open it.
    else if (!record || !(target.matches('button') || document.getSelection().isCollapsed)) return
    else if (session.detail?.id === record) session.detail = null
    else openRecord(session, session.rows.find((row) => idOf(row) === record))
    redraw()
  })
}

function form({ partitions, max_partitions }, params) {
  const from = params.from ?? 'newest'
  const field = (label, control, hidden) => html('label', { hidden: hidden && '' }, label, control)
  const input = (name, attributes) => html('input', { name, value: params[name], autocomplete: 'off', ...attributes })
  const select = (name, options) => html('select', { name },
    Object.entries(options).map(([value, text]) => html('option', { value, selected: value === params[name] && '' }, text)))
  const time = dateTime(Number(params.time ?? Math.floor(Date.now() / HOUR_MS - 1) * HOUR_MS)).slice(0, 19)
  return html('form', { id: 'search', class: 'card' },
    field('Start at', select('from', STARTS)),
    field('First offset', input('offset', { placeholder: 0, pattern: '[0-9, ]*', size: 12 }), from !== 'offset'),
    field('Local time', input('time', { type: 'datetime-local', step: 1, value: time, required: from === 'time' && '' }), from !== 'time'),
    field('Partitions', input('partition', {
      placeholder: partitions > max_partitions ? `0-${max_partitions - 1}` : 'All',
      title: `A partition or a range within 0-${partitions - 1}`,
      pattern: ' *[0-9]+( *- *[0-9]+)? *',
      size: 8,
    })),
    field('Read keys as', select('key_format', READINGS)),
    field('Read values as', select('value_format', READINGS)),
    html('label', { class: 'check' },
      input('uncommitted', { type: 'checkbox', value: 'true', checked: params.uncommitted === 'true' && '' }),
      'Include uncommitted'),
    html('div', {},
      field('Key contains', input('key', { placeholder: 'Text or 0xcafe' })),
      field('Value contains', input('value', { placeholder: 'Text or 0xcafe' })),
      field('Header contains', input('header', { placeholder: 'A part of name=value' })),
      html('button', { class: 'primary' }, 'Search')))
}

const outcome = (state) => html('p', { class: `outcome ${state?.isFailure ? 'bad' : ''}`, 'aria-live': 'polite' }, state?.text)

function payloadSection(name, payload, formats, width) {
  const format = payload && (formats[name] ?? bestFormat(payload))
  const { size, decoded, error } = payload ?? {}
  const [hasContent, part] = [size > 0 || Boolean(decoded), name.toLowerCase()]
  const choice = ([id, text]) => html('button', {
    'data-field': name, 'data-format': id, 'aria-pressed': String(id === format), disabled: id === 'json' && !payload.isJson && '',
  }, text)
  const facts = [bytes(size), decoded?.name, decoded?.message, decoded?.schemaId && `schema ${decoded.schemaId}`].filter(Boolean).join(' · ')
  return html('section', { 'aria-label': name },
    html('div', { class: 'heading' },
      html('h3', {}, name, ' ', hasContent ? html('span', {}, facts) : preview(payload)),
      hasContent && html('div', { class: 'controls' },
        Object.entries(formatsOf(payload)).map(choice),
        html('button', { 'data-copy': part, 'data-as': format, disabled: !wholeText(payload, format) && '' }, `Copy ${part}`))),
    error && html('p', { class: 'warn wrapped' }, `Not decoded: ${error}`, size === 8 && `. If it is a number, read ${part}s as integers.`),
    decoded?.warning && html('p', { class: 'warn wrapped' }, `In doubt: ${decoded.warning}`),
    hasContent && block(payload, format, width))
}

function details({ row, error, formats, copied }, topic, width) {
  if (error || !row) return html('div', { class: 'record' }, html('p', { class: error && 'bad' }, error ?? 'Loading…'))
  const header = (fields) => html('tr', {}, fields.map((field) => html('td', {}, preview(field, Infinity))))
  const shown = row.headers.length < row.header_count ? `the first ${row.headers.length} of ` : ''
  return html('div', { class: 'record' },
    html('div', { class: 'heading' },
      html('p', {}, session.params.record ? timestamp(row) : `Partition ${row.partition}`,
        ` · Timestamp ${row.timestamp_ms} · Compression ${row.compression} `, STATES[row.state] && badge(...STATES[row.state])),
      html('div', { class: 'controls' },
        outcome(copied),
        html('button', { 'data-copy': 'record', title: 'As it is stored, in the line that sq produce --json reads' }, 'Copy record'),
        html('button', { 'data-copy': 'link', 'data-link': linkTo(row, topic) }, 'Copy link'))),
    payloadSection('Key', row.key, formats, width),
    payloadSection('Value', row.value, formats, width),
    row.header_count > 0 && html('section', { 'aria-label': 'Headers' },
      html('h3', {}, 'Headers ', html('span', {}, shown + count(row.header_count))),
      html('table', { class: 'headers' }, html('tbody', {}, row.headers.map(header)))))
}

function valueCell(row) {
  if (row.error) return html('span', { class: 'bad wrapped' }, row.error)
  const value = !isMarker(row) && (row.value ? preview(row.value) : badge('Tombstone', 'neutral'))
  return [STATES[row.state] && [badge(...STATES[row.state]), ' '], value]
}

function recordsTable({ rows, detail }, topic, width) {
  const cell = (content, name) => html('td', { class: name }, content)
  const line = (row) => {
    const [id, isRecord] = [idOf(row), hasData(row)]
    const isOpen = detail?.id === id
    return [
      html('tr', { 'data-record': isRecord && id, class: isOpen && 'open' },
        cell([isRecord && html('button', { 'aria-expanded': String(isOpen), 'aria-label': `Record ${id}` }),
          html('span', { class: 'time' }, timestamp(row))]),
        cell(row.partition, 'number'),
        cell(count(row.offset), 'number'),
        cell(isRecord && preview(row.key)),
        cell(valueCell(row)),
        cell(isRecord && row.value && bytes(row.value.size), 'number'),
        cell(row.header_count > 0 && count(row.header_count), 'number')),
      isOpen && html('tr', { class: 'detail' }, html('td', { colspan: 7 }, details(detail, topic, width))),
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
  const consequence = hasFilter(session.params) ? ', so the search may miss matches there' : ''
  return [
    session.rows.length > 0 && session.error,
    ...[...errors].map(([error, entries]) => `${partitionNames(entries)}: ${error}`),
    held.length > 0 && `${partitionNames(held)}: An open transaction hides the newest records. Include uncommitted records to see them.`,
    limited.length > 0 && `${partitionNames(limited)}: The search stopped at its limit, and more records may match.`,
    session.undecoded > 0 && `${plural(session.undecoded, 'record')} could not be decoded${consequence}. ${
      session.undecoded > 1 ? 'One reason' : 'The reason'}: ${session.decodeError}`,
    session.hasSkipped && 'Records arrived faster than the tail shows them, so some were skipped.',
    searched.length === max_partitions && partitions > max_partitions &&
      `These are partitions ${searched[0]}-${searched.at(-1)} of ${count(partitions)}. Enter another range to see the others.`,
  ].filter(Boolean).map((text) => html('p', { class: 'note' }, text))
}

/** How far a search with a filter has come. */
function coverage({ params, partitions, searched, hasUnreadable }) {
  const left = sum(Object.values(partitions).map(({ rest }) => (rest ? rest.end - rest.start : 0)))
  const unstarted = matching(({ rest }) => !rest).length
  const total = `Searched ${plural(searched, 'record')}`
  const missing = [left > 0 && plural(left, 'offset'), unstarted > 0 && plural(unstarted, 'partition'), hasUnreadable && 'unreadable batches']
    .filter(Boolean).join(' and ')
  if (params.from === 'tail') return `${total}.`
  return missing ? `${total}. Not searched: ${missing}.` : `${total} and reached the ${isOldestFirst(params) ? 'newest' : 'oldest'}.`
}

function downloadButtons(rows) {
  const button = (kind, text, title) => html('button', { 'data-download': kind, title, disabled: session.download?.isBusy && '' }, text)
  return rows.some(hasData) && [
    button('stored', 'Download', 'The records on this page as they are stored, in the lines that sq produce --json reads'),
    rows.some(isDecoded) && button('decoded', 'Download decoded', 'The records on this page as decoded lines of JSON'),
  ]
}

function linkedRecord(topic, params, width) {
  const isReplaced = params.topic_id && params.topic_id !== topic.id
  const [partition, offset] = params.record.split(':')
  const detail = session?.hash === href('records', params) ? session.detail : null
  const shown = isReplaced ? { error: 'The record is gone. Its topic was deleted, and this is another of the same name.' } : detail
  return html('section', { class: 'card linked' },
    html('div', { class: 'heading' },
      html('h2', {}, `Offset ${offset} of partition ${partition}`),
      html('div', { class: 'controls' },
        html('a', { class: 'button', href: href('records', { ...source(params), partition, from: 'offset', offset }) }, 'Browse from here'),
        shown?.row && downloadButtons([shown.row]))),
    outcome(session?.download),
    details(shown ?? {}, topic, width))
}

function results(data, params, width) {
  if (!session?.hasLoaded) return empty('Searching…')
  const { rows, error, isLoading } = session
  if (error && rows.length === 0) return empty(error)
  const isTail = params.from === 'tail'
  const hasMore = matching((progress) => hasRest(progress) || !progress.rest).length > 0
  const order = isOldestFirst(params) ? 'oldest' : 'newest'
  const nothing = isTail ? 'Waiting for records.' : hasMore ? 'No records found so far.' : 'No records found.'
  const status = rows.length === MAX_ROWS ? `The last ${MAX_ROWS} loaded` : `${rows.length} loaded`
  return [
    html('div', { class: 'heading' },
      html('div', {},
        html('h2', {}, 'Records ', isTail && badge('Live', 'good')),
        html('p', { id: 'coverage' }, rows.length > 0 && `${status}, ${order} first. `, hasFilter(params) && coverage(session))),
      html('div', { class: 'controls' }, downloadButtons(rows))),
    outcome(session.download),
    html('div', {}, warnings(data)),
    rows.length > 0 ? recordsTable(session, data, width) : empty(nothing),
    !isTail && hasMore && html('div', { class: 'controls more' },
      html('button', { 'data-more': true, disabled: isLoading && '' }, isLoading ? 'Searching…' : 'Load more')),
  ]
}

export const records = ({ data }, params, width) => [
  topicHeader(params.name, 'records'),
  params.record ? linkedRecord(data, params, width)
    : [form(data, params), html('section', { class: 'card' }, results(data, params, width))],
]

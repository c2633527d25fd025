// The records page. The URL holds the search or names one record, and `session` has what was found.

import { at, copy, isSameRecord, readLines, save } from './export.js'
import { freshness } from './freshness.js'
import { absent, bestFormat, block, decode, formatsOf, preview, wholeText } from './payload.js'
import { badge, bytes, count, dateTime, empty, getPage, href, html, plural, route, sum, topicHeader } from './ui.js'

const MAX_ROWS = 500
const [MAX_OFFSET, MAX_PARTITION] = [2n ** 63n - 1n, 2n ** 31n - 1n]
const HOUR_MS = 3_600_000
const STARTS = { newest: 'Newest', tail: 'Live tail', oldest: 'Oldest', offset: 'Offset', time: 'Time' }
const READINGS = { auto: 'Automatic', integer: 'Integers', raw: 'Stored bytes' }
const RAW = { key_format: 'raw', value_format: 'raw' }
const TAIL_STATES = { current: ['Live', 'good'], paused: ['Paused', 'warn'], old: ['Interrupted', 'bad'] }
const STATES = {
  'aborted': ['Aborted', 'bad'],
  'unstable': ['Not yet stable', 'warn'],
  'commit-marker': ['Commit marker', 'neutral'],
  'abort-marker': ['Abort marker', 'neutral'],
}

let session, submitted, redraw

const idOf = ({ partition, offset }) => `${partition}:${offset}`
const timestamp = ({ timestamp_ms }) => (timestamp_ms < 0 ? absent('no timestamp') : dateTime(timestamp_ms))
const isMarker = ({ state }) => state.endsWith('marker')
const hasData = (row) => !isMarker(row) && !row.error
const isDecoded = ({ key, value }) => Boolean(key?.decoded || value?.decoded)
const isOldestFirst = ({ from }) => ['oldest', 'offset', 'time'].includes(from)
const hasFilter = ({ key, value, header }) => Boolean(key || value || header)
const source = ({ name, key_format, value_format }) => ({ name, key_format, value_format })
const hasRest = ({ rest, is_limited }) => (rest && rest.start < rest.end) || is_limited
const hasMore = () => matching((progress) => hasRest(progress) || !progress.rest).length > 0
/** A larger number would not parse, and finds as little as the limit. */
const atMost = (text, limit) => (/^\d+$/.test(text) && BigInt(text) > limit ? String(limit) : text)
const firstOffset = (text) => atMost(text?.replace(/[, ]/g, '') || '0', MAX_OFFSET)
const matching = (test) => Object.entries(session.partitions).filter(([, progress]) => test(progress))

function query({ partition, from, offset, time, key, value, header, uncommitted, ...params }) {
  const [first, last = first] = partition?.split('-').map((text) => atMost(text.trim(), MAX_PARTITION)) ?? []
  const start = { oldest: { offset: 0 }, offset: { offset: firstOffset(offset) }, time: { time } }[from]
  return { ...source(params), first, last, key, value, header, uncommitted, ...start }
}

/** The parameters of `/api/records`. */
export const viewParams = (params) => ({ name: params.name, partition: /^\d+$/.exec(query(params).first)?.[0] })
export const isRestoring = () => Boolean(session?.isRestoring)

async function search(own, params) {
  const page = await getPage(params, own.requests.signal)
  page.rows = page.rows.map((row) => ({ ...row, key: decode(row.key), value: decode(row.value) }))
  return page
}

/** Keeps what `restore` needs in the entry of the browser's history. */
function remember(own) {
  if (own !== session || own.isRestoring) return
  const { topicId, partitions, ends, searched, undecoded, decodeError, hasUnreadable, isLong, rows, detail } = own
  const listed = Object.entries(Object.groupBy(rows, (row) => row.partition)).map(([partition, own]) => {
    const offsets = own.map((row) => row.offset)
    return [partition, { start: Math.min(...offsets), end: Math.max(...offsets) + 1 }]
  })
  const progress = { partitions, ends, searched, undecoded, decodeError, hasUnreadable, isLong }
  own.place.records = { topicId, listed: Object.fromEntries(listed), open: detail?.wanted, progress }
}

/** Reads the listed offsets again, and opens the record that was open. */
async function restore(own, { listed, open, progress }) {
  own.isRestoring = own.isLoading = true
  const rests = { ...Object.fromEntries(Object.keys(progress.partitions).map((id) => [id, { start: 0, end: 0 }])), ...listed }
  try {
    const rows = []
    while (rows.length < MAX_ROWS && Object.values(rests).some((rest) => hasRest({ rest }))) {
      const ranges = Object.entries(rests).map(([id, { start, end }]) => `${id}:${start}:${end}`).join(',')
      const page = await search(own, { ...query(own.params), ranges })
      rows.push(...page.rows.filter((row) => listed[row.partition]))
      for (const [id, { rest, error }] of Object.entries(page.partitions)) {
        if (error && listed[id]) throw new Error(error)
        rests[id] = listed[id] ? rest ?? rests[id] : { start: 0, end: 0 }
      }
    }
    Object.assign(own, progress, { rows: rows.slice(0, MAX_ROWS), hasLoaded: true })
    if (open) await openRecord(own, open)
  } catch {
    // The new search reports why.
  }
  own.isRestoring = own.isLoading = false
  if (own.hasLoaded) redraw()
  else loadMore(own)
}

function addPage(own, { rows, partitions }, isTail) {
  for (const [partition, progress] of Object.entries(partitions)) {
    const before = own.partitions[partition]
    own.hasSkipped ||= isTail && before?.rest && progress.rest && hasRest(progress)
    own.partitions[partition] = { ...progress, rest: progress.rest ?? before?.rest, end: progress.end ?? before?.end }
    if (progress.end != null) own.ends[partition] ??= progress.end + progress.held_back
    own.searched += progress.counts?.searched ?? 0
    own.undecoded += progress.counts?.undecoded ?? 0
    if (progress.counts?.undecoded) own.decodeError = progress.decode_error
  }
  own.hasUnreadable ||= rows.some((row) => row.error)
  // A tail must not take away the record that is being read.
  const inUse = [own.detail?.id, document.activeElement?.closest('[data-record]')?.dataset.record]
  own.rows = isTail
    ? [...rows, ...own.rows].filter((row, index) => index < MAX_ROWS || inUse.includes(idOf(row)))
    : [...own.rows, ...rows].slice(-MAX_ROWS)
}

/** Loads the next page. A tail instead loads the newest records that arrived since its last page. */
async function loadMore(own) {
  if (own.isLoading) return
  own.isLoading = true
  const isTail = own.params.from === 'tail'
  const ranges = Object.entries(own.partitions).filter(([, { rest }]) => rest)
    .map(([partition, { rest, end }]) => `${partition}:${isTail ? `${end}:` : `${rest.start}:${rest.end}`}`)
  try {
    const page = await search(own, { ...query(own.params), ranges: ranges.join(',') })
    if (!(isTail && own.hasLoaded && freshness() === 'paused')) addPage(own, page, isTail)
    own.error = null
  } catch (error) {
    own.error = error.message
    own.isRefused = [400, 403].includes(error.cause)
  }
  own.isLoading = false
  own.hasLoaded = true
  remember(own)
  redraw()
}

/** Shows the record that `wanted` describes, or why it cannot. */
async function openRecord(own, { partition, offset, timestamp_ms, checksum }) {
  const wanted = { partition, offset, timestamp_ms, checksum }
  const detail = (own.detail = { id: idOf(wanted), wanted, formats: {} })
  remember(own)
  try {
    const { rows: [row], partitions } = await search(own, { ...source(own.params), ...at(wanted), detailed: true })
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

async function openLink(own) {
  const [isValid, partition, offset, timestamp_ms, checksum] = own.params.record.match(/^(\d+):(\d+):(-?\d+):(?:(\d+)|-)$/) ?? []
  own.isRestoring = true
  if (!isValid) own.detail = { error: 'The link is incomplete.' }
  else await openRecord(own, { partition: atMost(partition, MAX_PARTITION), offset: atMost(offset, MAX_OFFSET), timestamp_ms, checksum })
  own.isRestoring = false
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

/** Starts the search of the address, or returns to the reader's place in it. */
function start({ params, place, topicId }) {
  const saved = place.records
  const isReplaced = Boolean(saved) && saved.topicId !== topicId
  const isSame = session?.place === place
  session?.requests.abort()
  session = { params, place, topicId, isReplaced, requests: new AbortController(), rows: [], partitions: {}, ends: {}, searched: 0, undecoded: 0 }
  if (params.record) openLink(session)
  else if (saved && !isReplaced && (saved.open || saved.progress.isLong || place.scrollY > 0)) restore(session, saved)
  else loadMore(session)
  redraw()
  // After Back or a link, the form must show the new search.
  if (!isSame && submitted !== href('records', params)) document.querySelector('#search')?.reset()
  submitted = null
}

function searchAgain() {
  delete session.place.records
  start(session)
}

/** Follows every refresh of the page. Without `shown`, the page was left. */
export function poll(shown) {
  if (!shown) {
    session?.requests.abort()
    return void (session = null)
  }
  const { params, place, body: { data } } = shown
  if (session?.place !== place || session.topicId !== data.id) return start({ params, place, topicId: data.id })
  const hasFailed = session.error && Object.keys(session.partitions).length === 0
  if (!params.record && !session.isRefused && (params.from === 'tail' || hasFailed)) loadMore(session)
}

function submit(form) {
  const { partition, from, offset, time, key, value, header, uncommitted, ...formats } = Object.fromEntries(new FormData(form))
  const { name } = route().params
  const start = { offset: { offset }, time: { time: new Date(time).getTime() } }[from]
  const filters = { key: key || null, value: value || null, header: header || null }
  const chosen = Object.fromEntries(Object.entries(formats).filter(([, format]) => format !== 'auto'))
  submitted = href('records', { name, partition: partition.trim() || null, from, ...start, ...filters, ...chosen, uncommitted })
  if (submitted !== location.hash) location.hash = submitted
  else searchAgain()
}

export function listen(main, draw) {
  redraw = draw
  main.addEventListener('submit', (event) => {
    event.preventDefault()
    submit(event.target)
  })
  main.addEventListener('change', ({ target }) => target.matches('select, [type=checkbox]') && target.form.requestSubmit())
  main.addEventListener('click', ({ target }) => {
    const control = target.closest('[data-record], [data-format], [data-more], [data-again], [data-copy], [data-download]')
    if (!control || control.ariaDisabled) return
    const data = control.dataset
    const { record, field, format } = data
    if (data.more) loadMore(Object.assign(session, { isLong: true }))
    else if (data.again) searchAgain()
    else if (data.copy) copyPart(session, data)
    else if (data.download) download(session, data.download === 'decoded')
    else if (format) session.detail.formats[field] = format
    // Selecting a row's text must not open it.
    else if (!record || !(target.matches('button') || document.getSelection().isCollapsed)) return
    else if (session.detail?.id === record) session.detail = null
    else openRecord(session, session.rows.find((row) => idOf(row) === record))
    remember(session)
    redraw()
  })
}

function form({ partitions, max_partitions }, params) {
  const from = params.from ?? 'newest'
  const field = (label, control, hidden) => html('label', { hidden: hidden && '' }, label, control)
  const input = (name, attributes) => html('input', { name, value: params[name], autocomplete: 'off', ...attributes })
  const select = (name, options) => html('select', { name },
    Object.entries(options).map(([value, text]) => html('option', { value, selected: value === params[name] && '' }, text)))
  const time = dateTime(/^-?\d{1,14}$/.test(params.time) ? Number(params.time) : Math.floor(Date.now() / HOUR_MS - 1) * HOUR_MS).slice(0, 19)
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

const outcome = (state) =>
  html('p', { 'class': `outcome ${state?.isFailure ? 'bad' : ''}`, 'data-key': 'outcome', 'aria-live': 'polite' }, state?.text)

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
  const names = ['Local time', '#Partition', '#Offset', 'Key', 'Value', '#Size', '#Headers']
  const cells = (tag, contents) =>
    names.map((name, index) => html(tag, { 'class': name[0] === '#' && 'number', 'data-key': name.replace('#', '') }, contents[index]))
  const line = (row) => {
    const [id, isRecord] = [idOf(row), hasData(row)]
    const isOpen = detail?.id === id
    return [
      html('tr', { 'data-record': isRecord && id, 'data-key': id, 'class': isOpen && 'open' }, cells('td', [
        [isRecord && html('button', { 'aria-expanded': String(isOpen), 'aria-label': `Record ${id}` }), timestamp(row)],
        row.partition,
        count(row.offset),
        isRecord && preview(row.key),
        valueCell(row),
        isRecord && row.value && bytes(row.value.size),
        row.header_count > 0 && count(row.header_count),
      ])),
      isOpen && html('tr', { 'class': 'detail', 'data-key': `${id} detail` }, html('td', { colspan: 7 }, details(detail, topic, width))),
    ]
  }
  const head = html('tr', {}, cells('th', names.map((name) => name.replace('#', ''))))
  return html('div', { class: 'scroll' }, html('table', { class: 'records' }, html('thead', {}, head), html('tbody', {}, rows.map(line))))
}

function partitionNames(entries) {
  const ids = entries.map(([id]) => id)
  return `Partition${ids.length > 1 ? 's' : ''} ${ids.slice(0, 10).join(', ')}${ids.length > 10 ? ` and ${ids.length - 10} more` : ''}`
}

/** Says how the topic has changed since the search. `offsets` are those of now. */
function changes({ offsets }) {
  const { params, partitions, ends, rows, isReplaced } = session
  // A partition that the search does not know is either new or outside its range.
  const endOf = (id) => ends[id] ?? (params.partition || partitions[id] ? Infinity : 0)
  const lacksNewest = params.from !== 'tail' && !(isOldestFirst(params) && hasMore())
  const sentences = [
    lacksNewest && Object.entries(offsets).some(([id, [, end]]) => end > endOf(id)) && 'Records have arrived since this search.',
    rows.some(({ partition, offset }) => offset < offsets[partition]?.[0]) && 'Some of these records have been deleted.',
  ].filter(Boolean)
  return [
    isReplaced && html('p', { class: 'note' }, 'The topic was deleted, and these are the records of another with its name.'),
    sentences.length > 0 && html('p', { 'class': 'note', 'data-key': 'changes' },
      sentences.join(' '), ' ', html('button', { 'data-again': true }, 'Refresh the list')),
  ]
}

function warnings({ partitions, max_partitions }) {
  const literal = hasFilter(session.params) ? matching(({ counts, is_json_aware }) => counts && !is_json_aware) : []
  const isUnlisted = session.detail && !session.rows.some((row) => idOf(row) === session.detail.id)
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
    literal.length > 0 && `${partitionNames(literal)}: The leader runs an older release, which finds JSON only as it is stored.`,
    isUnlisted && (session.detail.error ?? 'The record that was open is no longer in this list.'),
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
  const button = (kind, text, title) => html('button', { 'data-download': kind, title, 'aria-disabled': session.download?.isBusy }, text)
  return rows.some(hasData) && [
    button('stored', 'Download', 'The records on this page as they are stored, in the lines that sq produce --json reads'),
    rows.some(isDecoded) && button('decoded', 'Download decoded', 'The records on this page as decoded lines of JSON'),
  ]
}

function linkedRecord(topic, params, width) {
  const isReplaced = params.topic_id && params.topic_id !== topic.id
  const [partition, offset] = params.record.split(':')
  const shown = isReplaced ? { error: 'The record is gone. Its topic was deleted, and this is another of the same name.' } : session.detail
  return html('section', { class: 'card linked' },
    html('div', { class: 'heading' },
      html('h2', {}, `Offset ${offset} of partition ${partition}`),
      html('div', { class: 'controls' },
        html('a', { class: 'button', href: href('records', { ...source(params), partition, from: 'offset', offset }) }, 'Browse from here'),
        shown?.row && downloadButtons([shown.row]))),
    outcome(session.download),
    details(shown ?? {}, topic, width))
}

function nothingFound({ offsets }, params) {
  if (params.from === 'tail') return freshness() === 'paused' ? 'No records before the pause.' : 'Waiting for records.'
  if (hasMore()) return 'No records found so far.'
  const end = Math.max(0, ...Object.keys(session.partitions).map((id) => offsets[id]?.[1] ?? Infinity))
  const isBeyond = params.from === 'offset' && Number(firstOffset(params.offset)) >= end
  return isBeyond ? `No record has such an offset yet. The highest end offset is ${count(end)}.` : 'No records found.'
}

/** It stays after the last page, because it has the focus. */
function moreButton({ isLoading, isLong }) {
  const text = isLoading ? 'Searching…' : hasMore() ? 'Load more' : 'No more records'
  return (hasMore() || isLong) &&
    html('div', { class: 'controls more' }, html('button', { 'data-more': true, 'aria-disabled': isLoading || !hasMore() }, text))
}

function results(data, params, width) {
  if (!session.hasLoaded) return empty('Searching…')
  const { rows, error } = session
  if (error && rows.length === 0) return empty(error)
  const isTail = params.from === 'tail'
  const isFailing = error || matching((progress) => progress.error).length > 0
  const order = isOldestFirst(params) ? 'oldest' : 'newest'
  const status = rows.length >= MAX_ROWS ? `The last ${rows.length} loaded` : `${rows.length} loaded`
  return [
    html('div', { class: 'heading' },
      html('div', {},
        html('h2', {}, 'Records ', isTail && badge(...TAIL_STATES[isFailing && freshness() === 'current' ? 'old' : freshness()])),
        html('p', { id: 'coverage' }, rows.length > 0 && `${status}, ${order} first. `, hasFilter(params) && coverage(session))),
      html('div', { class: 'controls' }, downloadButtons(rows))),
    outcome(session.download),
    html('div', {}, changes(data), warnings(data)),
    rows.length > 0 ? recordsTable(session, data, width) : empty(nothingFound(data, params)),
    !isTail && moreButton(session),
  ]
}

export const records = ({ data }, params, width) => [
  topicHeader(params.name, 'records'),
  params.record ? linkedRecord(data, params, width)
    : [form(data, params), html('section', { class: 'card', tabindex: -1 }, results(data, params, width))],
]

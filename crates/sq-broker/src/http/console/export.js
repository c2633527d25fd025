// Reads listed records again as whole lines of JSON, and hands text to the clipboard or a file.

import { fromBase64 } from './payload.js'
import { bytes, getPage, html } from './ui.js'

/** The browser holds all of a download until it is complete. */
const MAX_BYTES = 1 << 30
const REVOKE_MS = 60_000

/** An offset can hold another record after a restore. */
export const isSameRecord = (row, wanted) =>
  String(row.offset) === String(wanted.offset) && String(row.timestamp_ms) === String(wanted.timestamp_ms) &&
  (row.checksum == null || wanted.checksum == null || String(row.checksum) === String(wanted.checksum))

/** The parameters that ask for `length` offsets, from that of a row. */
export const at = ({ partition, offset }, length = 1) =>
  ({ first: partition, last: partition, offset, ranges: `${partition}:${offset}:${BigInt(offset) + BigInt(length)}`, uncommitted: true })

/** Reads some first records of `run`, which has consecutive offsets. */
async function read(params, run, skipBytes) {
  const { partition } = run[0]
  const { rows, partitions } = await getPage({ ...params, ...at(run[0], run.length), export: skipBytes })
  const error = partitions[partition].error ?? rows.find((row) => row.error)?.error
  if (error) throw new Error(`Partition ${partition}: ${error}`)
  const gone = rows.length === 0 ? run[0] : run.find((wanted, index) => rows[index] && !isSameRecord(rows[index], wanted))
  if (gone) throw new Error(`The record at offset ${gone.offset} of partition ${partition} is gone. Search again.`)
  return rows
}

async function wholeLine(params, row) {
  let line = new Blob([fromBase64(row.line.base64)])
  while (line.size < row.line.size) {
    const [next] = await read(params, [row], line.size)
    if (next.line.size !== row.line.size) throw new Error('The schema registry failed or recovered meanwhile. Try again.')
    line = new Blob([line, fromBase64(next.line.base64)])
  }
  return line
}

/** Returns every record, in the order of partitions and offsets, or fails. `onProgress` may throw to cancel. */
export async function readLines(params, listed, onProgress = () => {}) {
  const wanted = listed.toSorted((a, b) => a.partition - b.partition || a.offset - b.offset)
  const lines = []
  let [size, undecoded] = [0, 0]
  while (lines.length < wanted.length) {
    onProgress(lines.length)
    const rest = wanted.slice(lines.length)
    const run = rest.filter(({ partition, offset }, index) => partition === rest[0].partition && offset === rest[0].offset + index)
    for (const row of await read(params, run, 0)) {
      size += row.line.size
      if (size > MAX_BYTES) throw new Error(`The records exceed ${bytes(MAX_BYTES)}. Use sq consume --json.`)
      if (row.key?.decode_error || row.value?.decode_error) undecoded++
      lines.push(await wholeLine(params, row))
    }
  }
  return { blob: new Blob(lines, { type: 'application/jsonl' }), undecoded }
}

export function save(blob, name) {
  const url = URL.createObjectURL(blob)
  html('a', { href: url, download: name }).click()
  setTimeout(() => URL.revokeObjectURL(url), REVOKE_MS)
}

/** `navigator.clipboard` exists only on HTTPS and localhost. */
export async function copy(text) {
  if (await navigator.clipboard?.writeText(text).then(() => true, () => false)) return
  // Safari copies only if something is selected. The event has the text, as a field would change its line ends.
  const [focused, field] = [document.activeElement, html('textarea', { class: 'offscreen', readonly: '' }, ' ')]
  field.addEventListener('copy', (event) => {
    event.clipboardData.setData('text/plain', text)
    event.preventDefault()
  })
  document.body.append(field)
  field.select()
  const isCopied = document.execCommand('copy')
  field.remove()
  focused?.focus({ preventScroll: true })
  if (!isCopied) throw new Error('The browser refused to copy. Select the button again.')
}

// Says whether the page is current, paused or old, and which brokers its data lacks.

import { patch } from './patch.js'
import { brokerNames, dateTime, get, html, isLoopback } from './ui.js'

/** A refresh that waits for a silent broker takes less than this. */
const OLD_MS = 8000
const CONSOLES_MS = 10_000

const notice = document.querySelector('#notice')
let body, loadedMs, failure, timer
let isPaused = false
let [consoles, consolesMs] = [{}, 0]

export function freshness() {
  if (isPaused) return 'paused'
  return failure || (body && Date.now() - loadedMs >= OLD_MS) ? 'old' : 'current'
}

/** The sentences that say who does not answer. Empty if the response is complete. */
export function outage({ broker, has_controller, silent_brokers, absent_coordinators }) {
  const loading = absent_coordinators.filter((id) => !silent_brokers.includes(id))
  return [
    !has_controller && `Broker ${broker} cannot reach a controller.`,
    silent_brokers.length > 0 && `No answer from ${brokerNames(silent_brokers)}.`,
    has_controller && loading.length > 0 && `No answer from the coordinator on ${brokerNames(loading)}.`,
  ].filter(Boolean).join(' ')
}

/** What an empty list says. While a broker is missing, it cannot claim that there is nothing. */
export const unlessUnknown = (response, text) => (outage(response) ? `Unknown. ${outage(response)}` : text)

function gaps() {
  const [who, older] = [outage(body), body.older_brokers]
  return [
    who && `${who} Some data is missing${body.has_controller ? '' : ' or out of date'}.`,
    older.length > 0 && `Some data is missing from ${brokerNames(older)}: an older release, or still starting.`,
  ]
}

/** A loopback address is of use only on the brokers' machine. */
function otherConsoles() {
  const isUsable = (url) => /^https?:$/.test(url?.protocol) && url.origin !== location.origin && (!isLoopback(url) || isLoopback(location))
  const others = Object.entries(consoles).filter(([, url]) => isUsable(URL.parse(url)))
  const link = ([id, url]) => [' ', html('a', { href: `${url}/${location.hash}` }, `Broker ${id}`)]
  return others.length > 0 && ['Open this page on:', others.map(link)]
}

export function announce() {
  const state = freshness()
  const age = body && `The figures are from ${dateTime(loadedMs).slice(0, 19)}.`
  const sentences = {
    current: [],
    paused: ['Paused.', age, failure],
    old: [failure ? `Cannot refresh. ${failure}` : 'Waiting for the broker.', age, failure && 'Retrying.', otherConsoles()],
  }[state].concat(body && state !== 'old' ? gaps() : []).filter(Boolean)
  document.body.dataset.freshness = state
  notice.hidden = sentences.length === 0
  patch(notice, html('p', {}, sentences.map((sentence, index) => [index > 0 && ' ', sentence])))
}

/** Asks for the other consoles while this broker still answers. */
async function findConsoles(own) {
  if (Date.now() - consolesMs < CONSOLES_MS) return
  consolesMs = Date.now()
  const found = await get('consoles', {}).then((response) => response.json()).catch(() => null)
  if (found) consoles = { ...found.data, [own]: '' }
}

/** Takes the response that the page now shows, or null. `onOld` is called if no other follows in time. */
export function setLoaded(response, onOld) {
  [body, loadedMs, failure] = [response, Date.now(), null]
  clearTimeout(timer)
  if (body) {
    timer = setTimeout(onOld, OLD_MS + 50)
    findConsoles(body.broker)
  }
  announce()
}

export function setFailure(message) {
  failure = message
  announce()
}

export function setPaused(value) {
  isPaused = value
  document.querySelector('#pause').textContent = isPaused ? 'Resume' : 'Pause'
  announce()
}

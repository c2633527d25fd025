// Routing and polling. URLs are relative, so the console works behind a path prefix.

import * as admin from './admin.js'
import { clients, quotas } from './clients.js'
import { announce, freshness, outage, setFailure, setLoaded, setPaused } from './freshness.js'
import * as groups from './groups.js'
import { askForLogin, hasToken, hideLogin, isLoggingIn, logOut, onLogin } from './login.js'
import { mirrors } from './mirrors.js'
import * as core from './pages.js'
import { patch } from './patch.js'
import { enter, settle } from './place.js'
import { isRestoring, listen, poll, records, viewParams } from './records.js'
import { amend, empty, get, href, html, link, reason, route, title } from './ui.js'
import { undo } from './undo.js'

const pages = { ...core, ...admin, ...groups, clients, quotas, mirrors, records, undo }
const SECTIONS = {
  overview: '#/',
  ...Object.fromEntries(['topic', 'partition', 'records', 'consumers', 'settings'].map((view) => [view, '#/topics'])),
  group: '#/groups',
  acls: '#/users',
  quotas: '#/clients',
}
const REFRESH_MS = { partition: 500, records: 1000 }
/** The parameters that choose a part or an order of the same page. */
const WITHIN_PAGE = /^(filter|page|roll|skip|sort.*|window)$/
/** The padding and border on both sides of a card. */
const CARD_INSET = 34
const MIN_CHART_WIDTH = 240

const [main, logout, pause, identity] = ['main', '#logout', '#pause', '#identity'].map((selector) => document.querySelector(selector))
let timer, request, shown

const pageOf = ({ view, params }) => href(view, Object.fromEntries(Object.entries(params).filter(([name]) => !WITHIN_PAGE.test(name))))
const unknown = (body, { name }) => [
  title('Unavailable'),
  empty(`${outage(body) || 'A broker is still starting.'} It is unknown whether `, html('bdi', {}, name ?? 'this'), ' exists.'),
]

function draw() {
  announce()
  if (!shown) return
  const { view, params, body, place } = shown
  const width = main.clientWidth - 2 * parseFloat(getComputedStyle(main).paddingLeft) - CARD_INSET
  patch(main, html('main', {}, (body.is_unknown ? unknown : pages[view])(body, params, Math.max(MIN_CHART_WIDTH, width))))
  const filter = main.querySelector('[type=search]')
  if (filter && filter !== document.activeElement) filter.value = params.filter ?? ''
  if (!isRestoring()) settle(place)
}

function clear(...content) {
  shown = null
  poll(null)
  setLoaded(null)
  patch(main, html('main', {}, content))
}

function show(target, body) {
  // An input must not keep its text when it is patched into another page's.
  if (shown?.view !== target.view) main.replaceChildren()
  if (shown?.page !== target.page) scrollTo(0, 0)
  shown = { ...target, body }
  document.title = `${target.params.name ?? target.view} · sq`
  identity.textContent = `${body.user ?? 'Connected'} via broker ${body.broker}`
  logout.hidden = !hasToken()
  setLoaded(body, draw)
  poll(target.view === 'records' && !body.is_unknown && shown)
  draw()
}

function stopRefreshing() {
  clearTimeout(timer)
  request?.abort()
}

function showLogin() {
  stopRefreshing()
  setPaused(false)
  clear()
  identity.textContent = ''
  logout.hidden = pause.hidden = true
  askForLogin()
}

async function load(target, signal) {
  const { view, params } = target
  const notFound = () => clear(title('Not found'), empty('It does not exist, or you may not describe it. ', link('Go to the overview', '')))
  if (!Object.hasOwn(pages, view)) return notFound()
  const response = await get(view, view === 'records' ? viewParams(params) : params, signal)
  if (response.status === 401) return showLogin()
  const body = await (response.ok ? response.json() : reason(response))
  signal.throwIfAborted()
  if (response.status >= 500) throw new Error(body)
  hideLogin()
  pause.hidden = false
  if (response.ok) show(target, body)
  else if (response.status === 404) notFound()
  else clear(title('Refused'), empty(body))
}

async function refresh() {
  stopRefreshing()
  const { signal } = (request = new AbortController())
  const target = { ...route(), page: pageOf(route()), place: enter() }
  if (shown?.page !== target.page) setPaused(false)
  else announce()
  for (const tab of document.querySelectorAll('header nav a')) {
    tab.ariaCurrent = tab.hash === (SECTIONS[target.view] ?? `#/${target.view}`) ? 'page' : null
  }
  try {
    await load(target, signal)
  } catch (error) {
    if (signal.aborted) return
    // The last page must not pass for this one.
    if (shown?.page !== target.page) clear(empty('This page has not loaded.'))
    setFailure(error.message)
    draw()
  }
  if (!signal.aborted && freshness() !== 'paused' && !document.hidden) timer = setTimeout(refresh, REFRESH_MS[target.view] ?? 2000)
}

onLogin(refresh)
logout.addEventListener('click', () => {
  logOut()
  showLogin()
})

pause.addEventListener('click', () => {
  const isPausing = freshness() !== 'paused'
  setPaused(isPausing)
  draw()
  if (!isPausing) refresh()
  // A page that the reader has just asked for must still load.
  else if (!shown || shown.place === enter()) stopRefreshing()
})

main.addEventListener('input', ({ target }) => {
  if (target.type === 'search') location.replace(amend({ filter: target.value || null, page: null }))
})
main.addEventListener('click', ({ target }) => {
  if (target.dataset.sort) location.hash = target.dataset.sort
})
listen(main, draw)
document.addEventListener('visibilitychange', () => document.hidden || freshness() === 'paused' || isLoggingIn() || refresh())
document.addEventListener('click', (event) => {
  // A link to the present address changes no hash, but asks for the page anew.
  if (event.target.closest('a')?.href !== location.href || event.ctrlKey || event.metaKey) return
  event.preventDefault()
  history.replaceState(null, '')
  refresh()
})
addEventListener('hashchange', refresh)
addEventListener('resize', draw)
refresh()

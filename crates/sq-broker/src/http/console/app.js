// Routing, polling and login. URLs are relative, so the console works behind a path prefix.

import * as admin from './admin.js'
import { clients, quotas } from './clients.js'
import * as groups from './groups.js'
import { mirrors } from './mirrors.js'
import { undo } from './undo.js'
import * as core from './pages.js'
import { listen, poll, records } from './records.js'
import { amend, authorization, empty, get, html, link, patch, route, title } from './ui.js'

const pages = { ...core, ...admin, ...groups, clients, quotas, mirrors, records, undo }
const SECTIONS = {
  overview: '#/',
  ...Object.fromEntries(['topic', 'partition', 'records', 'consumers', 'settings'].map((view) => [view, '#/topics'])),
  group: '#/groups',
  acls: '#/users',
  quotas: '#/clients',
}
const REFRESH_MS = { partition: 500, records: 1000 }
/** The padding and border on both sides of a card. */
const CARD_INSET = 34
const MIN_CHART_WIDTH = 240

const [main, notice, login, logout, pause, identity] =
  ['main', '#notice', '#login', '#logout', '#pause', '#identity'].map((selector) => document.querySelector(selector))
let timer, request, shown
let isPaused = false

function notify(message) {
  notice.hidden = !message
  if (notice.textContent !== message) notice.textContent = message
}

function draw() {
  if (!shown) return
  const { view, params, body } = shown
  const width = main.clientWidth - 2 * parseFloat(getComputedStyle(main).paddingLeft) - CARD_INSET
  patch(main, html('main', {}, pages[view](body, params, Math.max(MIN_CHART_WIDTH, width))))
  const filter = main.querySelector('[type=search]')
  if (filter && filter !== document.activeElement) filter.value = params.filter ?? ''
}

function clear(...content) {
  shown = null
  poll(null, draw)
  notify('')
  main.replaceChildren(...content)
}

function show(view, params, body) {
  // An input must not keep its text when it is patched into another page's.
  if (shown?.view !== view) {
    main.replaceChildren()
    scrollTo(0, 0)
  }
  shown = { view, params, body }
  document.title = `${params.name ?? view} · sq`
  identity.textContent = `${body.user ?? 'Connected'} via broker ${body.broker}`
  logout.hidden = body.user == null
  if (!body.has_controller) notify('This broker cannot reach a controller. What it shows may be out of date.')
  else if (body.silent_brokers.length) notify(`No answer from broker ${body.silent_brokers.join(', ')}. Some data is missing.`)
  else if (body.older_brokers.length) notify(`Broker ${body.older_brokers.join(', ')} runs an older release or is still starting. Some data is missing.`)
  else notify('')
  draw()
  poll(view === 'records' && params, draw)
}

function askForLogin() {
  sessionStorage.removeItem('token')
  clear()
  identity.textContent = ''
  logout.hidden = true
  login.elements.user.focus()
}

async function load(view, params, signal) {
  const response = await get(view, view === 'records' ? { name: params.name } : params, signal)
  login.hidden = response.status !== 401
  pause.hidden = !login.hidden
  if (response.ok) return show(view, params, await response.json())
  if (response.status === 401) return askForLogin()
  if (response.status === 403) return clear(title('Refused'), empty(await response.text()))
  if (response.status >= 500) throw new Error((await response.text()).trim().slice(0, 200))
  clear(title('Not found'), empty('It does not exist, or you may not describe it. ', link('Go to the overview', '')))
}

async function refresh() {
  clearTimeout(timer)
  request?.abort()
  const { signal } = (request = new AbortController())
  const { view, params } = route()
  for (const tab of document.querySelectorAll('header nav a')) {
    tab.ariaCurrent = tab.hash === (SECTIONS[view] ?? `#/${view}`) ? 'page' : null
  }
  try {
    await load(view, params, signal)
  } catch (error) {
    if (!signal.aborted) notify(`Cannot refresh (${error.message}). Retrying.`)
  }
  if (!signal.aborted && !isPaused && !document.hidden && login.hidden) {
    timer = setTimeout(refresh, REFRESH_MS[view] ?? 2000)
  }
}

login.addEventListener('submit', async (event) => {
  event.preventDefault()
  const { user, password, error } = login.elements
  const encoded = btoa(String.fromCharCode(...new TextEncoder().encode(`${user.value}:${password.value}`)))
  const response = await fetch('api/session', { method: 'POST', headers: { Authorization: `Basic ${encoded}` } })
    .catch(() => null)
  if (response?.ok) {
    sessionStorage.token = (await response.json()).token
    login.reset()
    refresh()
  } else {
    error.value = response?.status === 401 ? 'Wrong user name or password.' : 'The broker is unavailable.'
  }
})

logout.addEventListener('click', async () => {
  await fetch('api/session', { method: 'DELETE', headers: authorization() }).catch(() => null)
  askForLogin()
  refresh()
})

pause.addEventListener('click', () => {
  isPaused = !isPaused
  pause.textContent = isPaused ? 'Resume' : 'Pause'
  if (isPaused) clearTimeout(timer)
  else refresh()
})

main.addEventListener('input', ({ target }) => {
  if (target.type === 'search') location.replace(amend({ filter: target.value || null, page: null }))
})
listen(main)
document.addEventListener('visibilitychange', () => document.hidden || isPaused || !login.hidden || refresh())
addEventListener('hashchange', refresh)
addEventListener('resize', draw)
refresh()

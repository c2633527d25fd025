// The login form, and logouts.

import { TOKEN, reason, request } from './ui.js'

const RETRY_MS = 2000
/** The tokens that the broker has yet to revoke. */
const ENDED = `ended ${TOKEN}`

const form = document.querySelector('#login')
const { user, password, error, logout } = form.elements
let timer

export const isLoggingIn = () => !form.hidden
export const hasToken = () => TOKEN in sessionStorage
export const hideLogin = () => void (form.hidden = true)
const ended = () => JSON.parse(sessionStorage[ENDED] ?? '[]')

export function askForLogin() {
  error.value = hasToken() ? 'Your login has ended, or it is for another broker.' : ''
  sessionStorage.removeItem(TOKEN)
  form.hidden = false
  user.focus()
}

/** A token stays valid until the broker hears of the logout, so this tries until it has. */
async function revoke() {
  clearTimeout(timer)
  for (const token of ended()) {
    logout.value ||= 'Logging out…'
    const response = await request('session', { method: 'DELETE', headers: { Authorization: `Bearer ${token}` } }).catch(() => null)
    if (response?.ok) sessionStorage[ENDED] = JSON.stringify(ended().filter((other) => other !== token))
  }
  const isPending = ended().length > 0
  logout.value = isPending ? 'The broker has not confirmed the logout, so that login is still valid. Keep this tab open until it does.' : ''
  if (isPending) timer = setTimeout(revoke, RETRY_MS)
}

export function logOut() {
  sessionStorage[ENDED] = JSON.stringify([...ended(), sessionStorage[TOKEN]])
  sessionStorage.removeItem(TOKEN)
  revoke()
}

async function logIn() {
  const encoded = btoa(String.fromCharCode(...new TextEncoder().encode(`${user.value}:${password.value}`)))
  const response = await request('session', { method: 'POST', headers: { Authorization: `Basic ${encoded}` } })
  if (!response.ok) throw new Error(response.status === 401 ? 'Wrong user name or password.' : await reason(response))
  sessionStorage[TOKEN] = (await response.json()).token
  form.reset()
  hideLogin()
}

export function onLogin(then) {
  form.addEventListener('submit', (event) => {
    event.preventDefault()
    logIn().then(then, ({ message }) => (error.value = message))
  })
}

revoke()

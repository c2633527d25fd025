// Remembers the reader's place in each entry of the browser's history, for Back and reloads.
// A page adds to its place what it needs to draw the same again. That outlasts a logout, so it must hold no records.

const MAX_PLACES = 30

let current
let isSettled = false

const stored = () => JSON.parse(sessionStorage.places ?? '[]')

function save() {
  if (!current) return
  if (isSettled) current.scrollY = scrollY
  sessionStorage.places = JSON.stringify([...stored().filter(({ id }) => id !== current.id), current].slice(-MAX_PLACES))
}

/** Returns the place of the present entry. */
export function enter() {
  const { hash } = location
  const isPresent = (place) => place?.hash === hash && place.id === history.state?.id
  if (isPresent(current)) return current
  save()
  current = stored().find(isPresent) ?? { id: Math.random(), hash }
  history.replaceState({ id: current.id }, '')
  isSettled = false
  return current
}

/** Scrolls to where the reader was. Call it once the page of `place` has its full length. */
export function settle(place) {
  if (place !== current || isSettled) return
  isSettled = true
  if (place.scrollY != null) scrollTo(0, place.scrollY)
}

// The browser would scroll before the page has loaded.
history.scrollRestoration = 'manual'
addEventListener('pagehide', save)

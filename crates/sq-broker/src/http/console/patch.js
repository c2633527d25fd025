// Updates a page in place, so that a refresh keeps the focus, the selection and the scrolling.

/** Siblings with the same identity are matched in order. `data-key` tells rows, cards and links apart. */
const identity = (node) => `${node.nodeName} ${node.dataset?.key ?? node.getAttribute?.('class') ?? ''}`

function patchNode(node, wanted) {
  if (node.isEqualNode(wanted)) return node
  if (!node.attributes) return wanted
  // In this order, a focused element is focusable throughout.
  for (const { name, value } of wanted.attributes) if (node.getAttribute(name) !== value) node.setAttribute(name, value)
  for (const name of node.getAttributeNames()) if (!wanted.hasAttribute(name)) node.removeAttribute(name)
  patchChildren(node, [...wanted.childNodes])
  return node
}

function patchChildren(parent, wanted) {
  const unused = Map.groupBy(parent.childNodes, identity)
  const children = new Set(wanted.map((child) => {
    const present = unused.get(identity(child))?.shift()
    return present ? patchNode(present, child) : child
  }))
  for (const child of [...parent.childNodes]) if (!children.has(child)) child.remove()
  let next = parent.firstChild
  for (const child of children) {
    // A node loses the focus when it moves, so the others move around it.
    if (child === next || child.contains(document.activeElement)) next = child.nextSibling
    else parent.insertBefore(child, next)
  }
}

/** Gives `parent` the children of `wanted`. If the focused element is gone, its card gets the focus. */
export function patch(parent, wanted) {
  const focused = document.activeElement
  const card = focused?.closest('section.card')
  patchChildren(parent, [...wanted.childNodes])
  if (!focused?.isConnected) card?.focus({ preventScroll: true })
}

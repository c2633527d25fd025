// Tables. `columns` maps headings to cell functions, and a heading that starts with `#` is right-aligned.
// An order is the path of a field in the rows, such as `rates/1`. With `-` before it, the highest come first.

import { UNKNOWN, amend, button, count, empty, html, route } from './ui.js'

const pathOf = (order) => order?.replace(/^-/, '')
const valueAt = (row, order) => pathOf(order).split('/').reduce((value, name) => value?.[name], row)

/** A column that sorts by the field at `order`. `format` takes that field and the row. */
export const by = (order, format = (value) => value) => Object.assign((row) => format(valueAt(row, order), row), { order })

function draw(rows, columns, param, current) {
  const cell = (tag, key, attributes, content) =>
    html(tag, { class: key[0] === '#' && 'number', 'data-key': key.replace('#', ''), ...attributes }, content)
  const heading = ([key, { order }]) => {
    const text = key.replace('#', '')
    if (!order) return cell('th', key, {}, text)
    const isCurrent = pathOf(order) === pathOf(current)
    const isDescending = isCurrent ? current[0] !== '-' : key[0] === '#' || order[0] === '-'
    const next = amend({ [param]: `${isDescending ? '-' : ''}${pathOf(order)}`, ...(param === 'sort' && { page: null }) })
    return cell('th', key, { 'aria-sort': isCurrent && (isDescending ? 'ascending' : 'descending') }, html('button', { 'data-sort': next }, text))
  }
  const line = (row) => {
    const cells = Object.entries(columns).map(([key, content]) => cell('td', key, {}, content(row) ?? UNKNOWN))
    return html('tr', { 'data-key': cells[0].querySelector('[title]')?.title ?? cells[0].textContent }, cells)
  }
  const head = html('thead', {}, html('tr', {}, Object.entries(columns).map(heading)))
  return html('div', { class: 'scroll' }, html('table', { class: 'list' }, head, html('tbody', {}, rows.map(line))))
}

function pager({ page, size, total }) {
  const last = Math.min(total, (page + 1) * size)
  return total > size && html('div', { class: 'controls pager' },
    html('p', {}, `${count(page * size + 1)}–${count(last)} of ${count(total)}`),
    button('Previous', page > 0 && { page: page - 1 }),
    button('Next', last < total && { page: page + 1 }))
}

/** One page of a list that the broker sorts. */
export const pagedTable = (rows, paging, columns, ifEmpty) =>
  (rows.length === 0 ? empty(ifEmpty) : [draw(rows, columns, 'sort', paging.sort), pager(paging)])

/** A list of which the browser has all. `name` tells its order from those of the page's other tables. */
export function table(name, rows, columns, ifEmpty, maxRows = Infinity) {
  const param = `sort_${name}`
  const order = route().params[param]
  const compare = (...pair) => {
    const [a, b] = pair.map((row) => valueAt(row, order))
    if (a == null || b == null) return (a == null) - (b == null)
    return (order[0] === '-' ? -1 : 1) * (typeof a === 'string' ? a.localeCompare(b, 'en', { numeric: true }) : a - b)
  }
  return rows.length === 0 ? empty(ifEmpty) : draw((order ? rows.toSorted(compare) : rows).slice(0, maxRows), columns, param, order)
}

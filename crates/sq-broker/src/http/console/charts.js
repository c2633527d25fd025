// The segment chain, the latency timeline and throughput. Coordinates are CSS pixels.

import { count, duration, svg } from './ui.js'

const LEFT = 78
const BROKER_HEIGHT = 32
const MIN_COLUMN = 62
const PLOT = { top: 10, bottom: 170 }
const LANE_HEIGHT = 19
const STEPS = [
  { name: 'Soft mark', style: 'soft-mark', field: 'soft_mark_us', shape: 'm0-5 5 9h-10z' },
  { name: 'Ready', style: 'ready', field: 'ready_us', shape: 'm-4 0a4 4 0 0 0 8 0 4 4 0 0 0-8 0' },
  { name: 'Switch', style: 'switch', field: 'switch_us', shape: 'm0-5.5 5.5 5.5-5.5 5.5-5.5-5.5z' },
  { name: 'Seal', style: 'seal', field: 'seal_us', shape: 'm-4-4h8v8h-8z' },
]

const text = (x, y, content, attributes) => svg('text', { x, y, ...attributes }, content)
const gridLine = (y, width) => svg('path', { class: 'grid', d: `M${LEFT} ${y}H${width}` })
const chart = (label, width, height, ...content) =>
  svg('svg', { viewBox: `0 0 ${width} ${height}`, role: 'img', 'aria-label': label }, content)

/** The newest segments that fit. A column is reserved for the successor, so that the chain does not jump. */
export function visibleSegments(segments, width) {
  const columns = Math.floor((width - LEFT) / MIN_COLUMN) - (segments.at(-1).state === 'active')
  return segments.slice(-Math.max(1, columns))
}

function describeSegment({ id, state, base_offset, end_offset, replicas, uploaded_offset }) {
  const range = base_offset == null ? '' : `\nOffsets from ${count(base_offset)}`
  const size = end_offset == null ? '' : `, ${count(end_offset - base_offset)} offsets`
  const brokers = replicas.length ? `\nBrokers ${replicas.join(', ')}` : ''
  const bucket = uploaded_offset == null ? '' : `\nIn the bucket below offset ${count(uploaded_offset)}`
  return `Segment ${id} (${state})${range}${size}${brokers}${bucket}`
}

/** One row per broker, one for the bucket, and one column per segment. Lines follow each replica to the next segment. */
export function chainChart(segments, { alive, leader, is_tiered }, width) {
  const known = [...Object.keys(alive).map(Number), ...segments.flatMap((segment) => segment.replicas)]
  const brokers = [...new Set(known)].sort((a, b) => a - b)
  const column = (width - LEFT) / Math.max(2, Math.floor((width - LEFT) / MIN_COLUMN))
  const hasBucket = is_tiered || segments.some((segment) => segment.uploaded_offset != null)
  const [gap, bottom] = [20, (brokers.length + hasBucket) * BROKER_HEIGHT]
  const bucketY = bottom - BROKER_HEIGHT / 2
  const y = (broker) => (brokers.indexOf(broker) + 0.5) * BROKER_HEIGHT
  const labelWidth = 8 * Math.max(...segments.map((segment) => count(segment.base_offset).length))
  const rows = brokers.map((id) => [
    gridLine(y(id), width),
    text(0, y(id), `Broker ${id}${id === leader ? ' ★' : ''}`, { class: alive[id] ? 'strong' : 'bad' }),
  ])
  if (hasBucket) rows.push([gridLine(bucketY, width), text(0, bucketY, 'Bucket', { class: 'strong' })])
  const columns = segments.map((segment, index) => {
    const x = LEFT + gap / 2 + index * column
    const before = segments[index - 1]?.replicas ?? []
    const vacated = before.filter((id) => !segment.replicas.includes(id))
    const replicas = segment.replicas.map((id) => {
      const from = before.includes(id) ? id : vacated.shift()
      const curve = `M${x - gap} ${y(from)}C${x} ${y(from)} ${x - gap} ${y(id)} ${x} ${y(id)}`
      return [
        from != null && svg('path', { class: 'move', d: curve }),
        svg('rect', { x, y: y(id) - 10, width: column - gap, height: 20, rx: 5, class: !alive[id] && 'down' }),
      ]
    })
    const share = segment.uploaded_offset === segment.end_offset ? 1 : 0.5
    if (segment.uploaded_offset != null) {
      replicas.push(svg('rect', { x, y: bucketY - 10, width: (column - gap) * share, height: 20, rx: 5, class: 'uploaded' }))
    }
    const hasLabel = index % Math.ceil(labelWidth / column) === 0 && x + labelWidth <= width + gap / 2
    const label = hasLabel && text(x, bottom + 12, segment.base_offset == null ? 'next' : count(segment.base_offset))
    return svg('g', { class: `segment ${segment.state}` }, svg('title', {}, describeSegment(segment)), replicas, label)
  })
  return chart('Segment replicas by broker', width, bottom + 20, rows, columns, text(0, bottom + 12, 'Base offset'))
}

/** Logarithmic, so that one slow append does not flatten the rest. */
function latencyAxis(buckets, width) {
  const values = buckets.length ? buckets.flatMap(({ mean, max }) => [mean, max]) : [1000]
  const low = Math.floor(Math.log10(Math.max(1, Math.min(...values))))
  const high = Math.max(low + 2, Math.ceil(Math.log10(Math.max(...values))))
  const y = (us) => PLOT.bottom - ((Math.log10(Math.max(1, us)) - low) / (high - low)) * (PLOT.bottom - PLOT.top)
  const ticks = Array.from({ length: high - low + 1 }, (_, index) => 10 ** (low + index))
  return { y, axis: ticks.map((us) => [gridLine(y(us), width), text(0, y(us), duration(us))]) }
}

function timeAxis({ from, to, origin, originName }, x, y, width) {
  const rough = (to - from) / Math.max(2, (width - LEFT) / 90)
  const step = [1, 2, 5, 10].map((n) => n * 10 ** Math.floor(Math.log10(rough))).find((n) => n >= rough)
  const labels = []
  for (let at = Math.ceil((from - origin) / step) * step; origin + at <= to; at += step) {
    const label = at ? `${at < 0 ? '−' : '+'}${duration(Math.abs(at))}` : originName
    labels.push(text(x(origin + at), y, label, { 'text-anchor': x(origin + at) > width - 30 ? 'end' : 'middle' }))
  }
  return labels
}

const laneY = (index) => PLOT.bottom + 22 + index * LANE_HEIGHT

function rollMarks(roll, { from, to }, x) {
  const isVisible = (at) => at != null && at >= from && at <= to
  const steps = STEPS.map((step, index) => ({ ...step, at: roll[step.field], y: laneY(index) }))
    .filter((step) => isVisible(step.at))
  const [left, right] = [x(Math.max(from, roll.soft_mark_us)), x(Math.min(to, roll.switch_us))]
  const mark = ({ name, style, shape, at, y }) =>
    svg('path', { class: `mark ${style}`, d: `M${x(at)} ${y}${shape}` },
      svg('title', {}, `${name} of the roll at offset ${count(roll.end)}`))
  return steps.length > 0 && svg('g', {},
    right > left && svg('path', { class: 'slack', d: `M${left} ${PLOT.top}H${right}V${PLOT.bottom}H${left}z` }),
    isVisible(roll.switch_us) && svg('path', { class: 'switch-line', d: `M${right} ${PLOT.top}V${laneY(2)}` }),
    svg('polyline', { class: 'steps', points: steps.map(({ at, y }) => `${x(at)},${y}`).join(' ') }),
    steps.map(mark))
}

/** Latencies over `span`, with one lane for each step of a roll. Times are in microseconds. */
export function timelineChart({ latency, rolls }, span, width, ifEmpty) {
  const buckets = latency.buckets
    .filter(([at]) => at >= span.from && at <= span.to)
    .map(([at, batches, total, max]) => ({ at, mean: total / batches, max }))
  const x = (at) => LEFT + ((at - span.from) / (span.to - span.from)) * (width - LEFT - 6)
  const { y, axis } = latencyAxis(buckets, width)
  const strokes = buckets.map(({ at, mean, max }) => `M${x(at).toFixed(1)} ${y(mean).toFixed(1)}V${y(max).toFixed(1)}`)
  const lanes = STEPS.map(({ name, style }, index) => [
    gridLine(laneY(index), width),
    text(0, laneY(index), name, { class: `lane ${style}` }),
  ])
  return chart('Acknowledgement latency and roll steps over time', width, laneY(4) + 10,
    axis, lanes, timeAxis(span, x, laneY(4) + 2, width), rolls.map((roll) => rollMarks(roll, span, x)),
    strokes.length
      ? svg('path', { class: 'latency', d: strokes.join(''), 'stroke-width': strokes.length < width / 10 ? 6 : 3.5 })
      : text((LEFT + width) / 2, 50, ifEmpty, { 'text-anchor': 'middle' }))
}

/** `rates` has a value for each step, newest first. `base` is the factor between the units of `format`. */
export function rateChart(label, rates, stepSeconds, { format, base }, width) {
  const [top, bottom, seconds] = [8, 108, 300]
  const peak = Math.max(2, ...rates)
  const unit = base ** Math.floor(Math.log(peak) / Math.log(base))
  const limit = unit * [1, 2, 4, 6, 10, 20, 40, 60, 100, 200, 400, 600, 1000, 1024].find((n) => n * unit >= peak)
  const x = (age) => width - (age / seconds) * (width - LEFT)
  const y = (rate) => bottom - (rate / limit) * (bottom - top)
  const points = rates.map((rate, index) => `${x(index * stepSeconds).toFixed(1)} ${y(rate).toFixed(1)}`).join('L')
  const ages = width < 360 ? [240, 120] : [240, 180, 120, 60]
  return chart(label, width, bottom + 22,
    [0, limit / 2, limit].map((rate) => [gridLine(y(rate), width), text(0, y(rate), format(rate))]),
    ages.map((age) => text(x(age), bottom + 14, `−${age / 60} min`, { 'text-anchor': 'middle' })),
    text(width, bottom + 14, 'now', { 'text-anchor': 'end' }),
    rates.length > 0 && [
      svg('path', { class: 'area', d: `M${points}V${bottom}H${width}z` }),
      svg('path', { class: 'rate', d: `M${points}` }),
    ])
}

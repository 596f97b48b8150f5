// Fills the Bokeh charts with data. Sources and ranges have the names that charts.py gives them.
import { esc } from "./text.js"
import { LINES, hue } from "./colors.js"

let models = null
export async function ready() {
  for (;;) {
    const drawn = globalThis.Bokeh?.documents ?? []
    if (drawn.length && drawn.some(document => document.get_model_by_name("loss:data"))) break
    await new Promise(soon => setTimeout(soon, 30))
  }
  models = globalThis.Bokeh.documents
}
function model(name) {
  for (const document of models) { const found = document.get_model_by_name(name); if (found) return found }
  throw new Error(`there is no ${name}`)
}
export function dress() { // apply the theme's colors to axis and marker labels
  const dim = hue("--dim"), card = hue("--card")
  for (const place of document.querySelectorAll("[data-chart]")) {
    const name = place.dataset.chart, drawn = model(`${name}:figure`)
    for (const axis of [...drawn.below, ...drawn.left]) axis.setv({ major_label_text_color: dim })
    drawn.renderers.find(renderer => renderer.name === `${name}:words`)?.glyph.setv({ background_fill_color: { value: card } })
  }
}
const box = name => document.querySelector(`[data-chart="${name}"]`)

export function missing(name, sentence) { // "" shows the chart
  const place = box(name)
  place.classList.toggle("empty", sentence !== "")
  place.firstElementChild.textContent = sentence
}
export function span(name, start, end) { model(`${name}:x`).setv({ start, end, reset_start: start, reset_end: end }) }

// lines: [{ label, times (s), values, color?, width?, alpha? }]
export function drawLines(name, given, { start_s, end_s, floor = null, flags = [], marks = [], absent = "", fixed = false }) {
  const shown = given.map(line => inside(line, start_s, end_s)).filter(line => line.values.some(Number.isFinite))
  missing(name, !shown.length ? absent : shown.some(({ times }) => times.length > 1) ? "" : "There is only one value in this period, too few for a line.")
  if (!shown.length) return
  if (!fixed) span(name, start_s * 1000, end_s * 1000)
  const near = flags.filter(flag => flag.at_s >= start_s && flag.at_s <= end_s)
  const [low, high] = bounds(shown, floor, near.length ? 0.48 : 0.12) // leave room above the lines for marker labels
  model(`${name}:y`).setv({ start: low, end: high })
  model(`${name}:data`).data = {
    xs: shown.map(line => line.times.map(at => at * 1000)), ys: shown.map(line => line.values),
    color: shown.map((line, i) => line.color ?? LINES[i % LINES.length]), label: shown.map(line => line.label),
    width: shown.map(line => line.width ?? 1.7), alpha: shown.map(line => line.alpha ?? 1),
  }
  drawFlags(name, near, { start_s, end_s, low, high })
  const shownMarks = marks.filter(mark => mark.at_s >= start_s && mark.at_s <= end_s)
  model(`${name}:marks`).data = {
    x: shownMarks.map(mark => mark.at_s * 1000), y: shownMarks.map(() => low + (high - low) * 0.03), label: shownMarks.map(mark => esc(mark.label)),
  }
}
const ROWS = 4, ROW_PART = 0.085, APART = 4, pen = document.createElement("canvas").getContext("2d"), widths = new Map()
function wide(label) { // label width in pixels, in the font of charts.py
  if (!widths.has(label)) { if (widths.size > 500) widths.clear(); pen.font = "bold 10px Inter, Roboto, sans-serif"; widths.set(label, pen.measureText(label).width + 8) }
  return widths.get(label)
}
// Lay out marker labels, the most severe first. Each takes the highest free row, to the right of its line if it fits
// and else to the left. A marker whose label does not fit shows only its line.
export function placed(flags, start_s, end_s, width) {
  const perPixel_s = (end_s - start_s) / width, taken = [], found = new Map()
  for (const flag of [...flags].sort((a, b) => a.rank - b.rank || b.at_s - a.at_s)) {
    const size_s = wide(flag.label) * perPixel_s, apart_s = APART * perPixel_s
    const sides = [["left", flag.at_s, flag.at_s + size_s + apart_s], ["right", flag.at_s - size_s - apart_s, flag.at_s]].filter(([, from, to]) => from >= start_s && to <= end_s)
    search: for (let row = 0; row < ROWS; row++) for (const [align, from, to] of sides) {
      if (taken.some(other => other.row === row && other.from < to && from < other.to)) continue
      taken.push({ row, from, to }); found.set(flag, { row, align })
      break search
    }
  }
  return found
}
function drawFlags(name, flags, { start_s, end_s, low, high }) {
  const found = placed(flags, start_s, end_s, Math.max(200, box(name).clientWidth - 60)), colors = new Map()
  const color = flag => colors.get(flag.hue) ?? colors.set(flag.hue, hue(flag.hue)).get(flag.hue)
  model(`${name}:flags`).data = {
    x: flags.map(flag => flag.at_s * 1000), color: flags.map(color), label: flags.map(flag => found.has(flag) ? flag.label : ""),
    y: flags.map(flag => high - (high - low) * ROW_PART * (found.get(flag)?.row ?? 0)), align: flags.map(flag => found.get(flag)?.align ?? "left"),
    offset: flags.map(flag => found.get(flag)?.align === "right" ? -APART : APART),
  }
}
export function drawArea(name, line, start_s, end_s) {
  const { times, values } = inside(line, start_s, end_s)
  const x = [], y = []
  times.forEach((at, i) => Number.isFinite(values[i]) // the area drops to zero on both sides of a gap
    ? (x.push(at * 1000), y.push(values[i])) : (x.push(times[i - 1] * 1000, times[i + 1] * 1000), y.push(0, 0)))
  model(`${name}:area`).data = { x, y }
}
const heights = new Map(), ROW_HEIGHT = 13
// bars: [{ row, start, end, color, label, word?, tall? }], in the chart's own unit
export function drawBars(name, rows, bars, { start, end, absent = "" }) {
  missing(name, bars.length ? "" : absent)
  if (!bars.length) return
  const range = model(`${name}:rows`), drawn = model(`${name}:figure`)
  if (!heights.has(name)) heights.set(name, drawn.height)
  const height = Math.max(heights.get(name), rows.length * ROW_HEIGHT + 44) // the names of many rows need more room
  if (drawn.height !== height) drawn.height = height
  const upwards = [...rows].reverse(), perPixel = (end - start) / Math.max(200, box(name).clientWidth - 60)
  const fits = ({ start, end, word }) => (end - start) / perPixel > wide(word)
  if (JSON.stringify(range.factors) !== JSON.stringify(upwards)) range.factors = upwards
  span(name, start, end)
  model(`${name}:data`).data = {
    row: bars.map(bar => bar.row), left: bars.map(bar => bar.start), right: bars.map(bar => bar.end),
    color: bars.map(bar => bar.color), label: bars.map(bar => bar.label), word: bars.map(bar => bar.word && fits(bar) ? bar.word : ""), tall: bars.map(bar => bar.tall ?? 0.78),
  }
}
export function note(name, sentence) { // beside the title of a chart
  const place = document.querySelector(`[data-note="${name}"]`)
  if (place && place.textContent !== sentence) place.textContent = sentence
}
export function legend(name, entries) { // entries: [label, color]
  const html = entries.slice(0, 12).map(([label, color]) => `<span><i style="--c:${color}"></i>${esc(label)}</span>`).join("")
  document.querySelectorAll(`.legend.${name}`).forEach(place => { if (place.shown !== html) { place.shown = html; place.innerHTML = html } })
}
function inside({ times, values, ...rest }, start_s, end_s) {
  let from = times.findIndex(at => at >= start_s)
  if (from < 0) return { times: [], values: [], ...rest }
  const kept = { times: [], values: [], ...rest }
  const apart_s = times.slice(1).map((at, i) => at - times[i]).sort((a, b) => a - b) // points of slow steps are far apart without being gaps
  const gap_s = Math.max(3, (end_s - start_s) / 60, 3 * (apart_s[apart_s.length >> 1] ?? 0))
  for (let i = from; i < times.length && times[i] <= end_s + 1; i++) {
    if (kept.times.length && times[i] - kept.times.at(-1) > gap_s) { kept.times.push(times[i]); kept.values.push(NaN) } // NaN breaks the line
    kept.times.push(times[i]); kept.values.push(values[i])
  }
  return kept
}
function bounds(shown, floor, above) {
  let low = Infinity, high = -Infinity
  for (const { values } of shown) for (const value of values) if (Number.isFinite(value)) { low = Math.min(low, value); high = Math.max(high, value) }
  if (floor !== null) low = Math.min(floor, low)
  const room = (high - low || Math.abs(high) || 1) * 0.1
  return [floor !== null && low === floor ? low : low - room, high + room * 10 * above]
}

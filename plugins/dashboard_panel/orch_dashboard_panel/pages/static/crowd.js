// Reduction of charts for large jobs: rows only for the slowest workers, and lines only for the extremes and the
// median.
import { isLarge, orderedSteps, place, state } from "./feed.js"

export const ROWS_LIMIT = 24, LINES_LIMIT = 12
const STEPS = 40, AGAIN_MS = 5000, BUCKETS = 240
export const natural = (a, b) => String(a).localeCompare(String(b), "en", { numeric: true })

// Each slot's mean time per recent step, without sync and waiting. Refreshed rarely, so that the rows stay stable.
let late = new Map(), looked_ms = -Infinity
function lateness() {
  if (performance.now() - looked_ms < AGAIN_MS) return late
  looked_ms = performance.now()
  const sums = new Map()
  for (const [, workers] of orderedSteps().slice(-STEPS - 1, -1)) for (const [worker, { own_s }] of workers) {
    const sum = sums.get(place(worker)) ?? sums.set(place(worker), [0, 0]).get(place(worker))
    sum[0] += own_s; sum[1]++
  }
  return late = new Map([...sums].map(([row, [seconds, steps]]) => [row, seconds / steps]))
}
export function slowest(given, limit = ROWS_LIMIT) {
  const rows = [...given].sort(natural)
  if (rows.length <= limit) return { rows, told: isLarge() && rows.length ? `a sample of ${rows.length} workers` : "" }
  const seconds = lateness(), worst = [...rows].sort((a, b) => (seconds.get(b) ?? 0) - (seconds.get(a) ?? 0) || natural(a, b))
  return { rows: worst.slice(0, limit).sort(natural), told: `the ${limit} slowest of ${rows.length}${isLarge() ? " sampled" : ""} workers` }
}

// lines: [{ label, times, values }]. More than LINES_LIMIT are reduced to three: the minimum, median and maximum over
// time.
export function extremes(lines) {
  if (lines.length <= LINES_LIMIT) return lines
  const apart_s = Math.max(1, state.window_s / BUCKETS), moments = new Map()
  for (const { label, times, values } of lines) for (let i = 0; i < times.length; i++) {
    if (!Number.isFinite(values[i])) continue
    const at = Math.floor(times[i] / apart_s), told = moments.get(at) ?? moments.set(at, []).get(at)
    if (told.at(-1)?.[1] !== label) told.push([values[i], label]) // one value per line and time bucket
  }
  const times = [...moments.keys()].sort((a, b) => a - b), sorted = times.map(at => moments.get(at).sort((a, b) => a[0] - b[0]))
  const line = (word, pick, color) => ({ label: word, color, times: times.map(at => (at + 0.5) * apart_s), values: sorted.map(told => pick(told)[0]) })
  const who = pick => sorted.length ? ` (${pick(sorted.at(-2) ?? sorted.at(-1))[1]})` : ""
  const first = told => told[0], middle = told => told[told.length >> 1], last = told => told.at(-1)
  return [
    line(`lowest of ${lines.length}${who(first)}`, first, "#4f9cf9"), line("median", middle, "#2dd4a7"), line(`highest${who(last)}`, last, "#ef7d57"),
  ]
}

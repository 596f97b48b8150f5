// The step timeline: phases and recoveries as bars in a row per worker, shown live or around a failure.
import { drawBars, legend, note } from "./draw.js"
import { PHASES, STEP_PHASES } from "./colors.js"
import { esc, lasted } from "./text.js"
import { place } from "./feed.js"
import { slowest } from "./crowd.js"

const LEAST_PART = 0.004 // minimum width of a recovery bar as a fraction of the chart, so that it stays visible

// recoveries: [{ start_s, end_s, worker }]
export function drawTimeline(name, phases, recoveries, start_s, end_s, absent) {
  const inside = ({ start_s: from, end_s: to }) => to >= start_s && from <= end_s
  const found = phases.filter(inside), { rows, told } = slowest(new Set(found.map(({ worker }) => place(worker))))
  const kept = new Set(rows), isKept = ({ worker }) => kept.has(place(worker))
  const bars = [...found.filter(isKept).map(bar), ...recoveries.filter(inside).filter(isKept).map(of => recovery(of, end_s - start_s))]
  drawBars(name, rows, bars, { start: start_s * 1000, end: end_s * 1000, absent })
  note(name, told)
  legend("phases", [...STEP_PHASES, ["recovery", PHASES.recovery]])
}
const bar = phase => ({
  row: place(phase.worker), start: phase.start_s * 1000, end: phase.end_s * 1000, color: PHASES[phase.name] ?? "#8494a7",
  label: `${esc(phase.worker)}, step ${phase.step}: ${esc(phase.name)} ${lasted(phase.end_s - phase.start_s)}`,
})
const recovery = ({ start_s, end_s, worker }, shown_s) => ({
  row: place(worker), start: start_s * 1000, end: Math.max(end_s, start_s + LEAST_PART * shown_s) * 1000, color: PHASES.recovery,
  label: `${esc(worker)}: recovery, ${lasted(end_s - start_s)}`,
})

// The Overview page: the job's health, throughput and bottlenecks.
import { bucketed, finished, isFresh, isLarge, isOver, latest, lines, now, orderedSteps, place, state, unmeasured, unseen } from "./feed.js"
import { drawArea, drawBars, drawLines, legend, note } from "./draw.js"
import { bytes, count, duration, esc, figure, fill, lasted, none, percent, plural, short } from "./text.js"
import { PHASES, STEP_PHASES, heat } from "./colors.js"
import { drawAlerts, drawEvents, drawInsights } from "./lists.js"
import { joined } from "./cluster.js"
import { drawLanes } from "./lanes.js"
import { drawEnding } from "./ending.js"
import { drawTimeline } from "./timeline.js"
import { checkpoints, flags } from "./markers.js"
import { history, silentSince, views } from "./history.js"
import { drawTime, running_s } from "./time.js"
import { slowest } from "./crowd.js"

const GANTT_S = [5, 10, 20, 30, 60, 120, 300], GANTT_STEPS = 4, LATE_S = 2, EMA = 0.2, EMA_FEW = 10
const HEAT_STEPS = 160, APART_STEPS = 4 // with fast steps, a worker reports only every second or fourth

export function draw() {
  const end_s = now(), start_s = Math.max(end_s - state.window_s, first())
  const loss = bucketed("orch.train.loss"), throughput = state.job.mode ? { times: [], values: [] } : bucketed("orch.train.samples", { sum: true, rate: !isLarge() })
  const smooth = ema(loss.values), marks = flags()
  const found = evaluated(), losses = colored(found.filter(({ label }) => isLoss(label)))
  drawEnding(); drawTime()
  drawFigures(loss, smooth, throughput)
  drawEvaluation(colored(found.filter(({ label }) => !isLoss(label))), { start_s, end_s })
  legend("loss", losses.length ? [["training", "#4f9cf9"], ...losses.map(({ label, color }) => [`${label}, evaluated`, color])] : [])
  drawLines("loss", [
    { label: "loss", ...loss, color: "#4f9cf9", alpha: 0.35, width: 1 },
    { label: "loss, smoothed", times: loss.times, values: smooth, color: "#4f9cf9", width: 2.2 },
    ...losses.map(line => ({ ...line, label: `${line.label}, evaluated` })),
  ], { start_s, end_s, flags: marks, marks: checkpoints(), absent: unseen("loss", "No loss was logged in this period. A script logs it with run.log(loss=loss).") })
  drawLines("throughput", [{ label: "samples/s", ...throughput, color: "#2dd4a7", width: 2 }],
    { start_s, end_s, floor: 0, flags: marks.filter(({ hue }) => hue === "--bad"), absent: unseen("samples", unmeasured("No samples have been reported recently.")) })
  drawArea("throughput", throughput, start_s, end_s)
  drawShares()
  const step_s = median(orderedSteps().slice(-20).map(([, workers]) => span(workers))) || 0
  const told_s = toldUntil(end_s, step_s), shown_s = GANTT_S.find(seconds => seconds >= GANTT_STEPS * step_s) ?? GANTT_S.at(-1)
  fill(document.getElementById("gantt-span"), `last ${lasted(shown_s)}`)
  drawTimeline("gantt", state.phases, [...state.recoveries.values()], told_s - shown_s, told_s, unmeasured(`No step was reported in the last ${lasted(shown_s)}.`))
  drawHeat()
  drawPhaseTimes(start_s, end_s)
  drawLanes("lanes"); drawAlerts(); drawInsights(); drawEvents()
}
// Return the timeline's right edge: the end of the newest phase received, because phases arrive up to a second after
// their step ends. If phases have stopped arriving, return `end_s`.
function toldUntil(end_s, step_s) {
  const newest_s = Math.max(...state.phases.slice(-200).map(phase => phase.end_s))
  return isOver() && state.phases.length || end_s - newest_s < LATE_S + 2 * step_s ? newest_s : end_s
}
// An evaluation result is exported repeatedly until there is a newer one, so keep a point only where it changes.
const EVALUATED = ["#f5a524", "#2dd4a7", "#a974f5", "#f4516c", "#7fb650", "#5aa9ff"]
const isLoss = name => /loss/i.test(name)
function evaluated() {
  const found = joined(lines("orch.train.evaluated"), labels => labels.orch_name).map(({ label, times, values }) => {
    const kept = times.map((_, i) => i).filter(i => Number.isFinite(values[i]) && (values[i] !== values[i - 1] || i === times.length - 1))
    return { label, times: kept.map(i => times[i]), values: kept.map(i => values[i]) }
  })
  return found.filter(({ times }) => times.length).sort((a, b) => a.label < b.label ? -1 : 1)
}
const colored = found => found.map((line, i) => ({ ...line, color: EVALUATED[i % EVALUATED.length], width: 2.2 }))
function drawEvaluation(found, span) {
  const page = document.getElementById("page-overview")
  if (page.classList.contains("with-evaluation") !== found.length > 0) {
    page.classList.toggle("with-evaluation"); dispatchEvent(new Event("resize"))
  }
  legend("evaluated", found.map(({ label, values, color }) => [`${label} ${short(values.at(-1), 4)}`, color]))
  drawLines("evaluated", found, { ...span, absent: "Nothing has been evaluated: see run.evaluate." })
}
function first() {
  let found = views()[0]?.at_s ?? Infinity
  for (const name of ["orch.train.loss", "orch.step.number"]) for (const { times } of lines(name)) if (times.length) found = Math.min(found, times[0])
  return Number.isFinite(found) ? found : 0
}
function ema(values) { // smooth less while there are few values, because the loss changes quickly at first
  const share = Math.max(EMA, Math.min(1, EMA_FEW / values.length))
  let kept = NaN
  return values.map(value => {
    if (Number.isFinite(value)) kept = Number.isFinite(kept) ? kept + share * (value - kept) : value
    return Number.isFinite(value) ? kept : NaN
  })
}
const last = values => values.findLast(Number.isFinite)

function drawFigures(loss, smooth, throughput) {
  const { job } = state, steps = orderedSteps().slice(-120), taken = steps.map(([, workers]) => span(workers)).filter(Number.isFinite)
  const step = isOver() ? job.step : Math.max(job.step ?? 0, ...latest("orch.step.number").filter(({ at_s }) => isFresh(at_s)).map(({ value }) => value || 0))
  const usual_s = job.progress?.usual_step_s ?? (job.steps_per_s ? 1 / job.steps_per_s : NaN), { time } = history()
  fill(document.getElementById("figures"), [
    figure("step", count(step || (job.progress && !isIdle() ? 0 : NaN)), "", pace(job), isIdle() ? "var(--warn)" : ""),
    figure("loss (smoothed)", short(last(smooth), Math.abs(last(smooth)) < 0.01 ? 2 : 4), "", !smooth.length ? "none recorded" : isIdle() ? "at the last step" : "all workers", "", spark(smooth, "#4f9cf9")),
    rate(job, throughput),
    taken.length ? figure("step time p50", ...duration(median(taken)), isIdle() ? "of the last steps" : "slowest worker", "", spark(taken, "#a974f5")) : figure("step time", ...duration(usual_s), usual_s ? "of a usual step" : "not measured"),
    running_s() && job.progress?.state !== "unknown" ? figure("goodput", percent(time.training_s / running_s()), "%", "of the runs' time is training") : figure("goodput", "–", "", "unknown"),
    workers(job), incidents(), checkpoint(job),
  ].join(""))
}
const isIdle = () => ["stalled", "unknown"].includes(state.job.progress?.state)
function pace({ progress, age_s, steps_per_s, remaining_s }) {
  if (progress?.state === "stalled") return `no step for ${progress.is_lower_bound ? "at least " : ""}${lasted(progress.idle_s)}`
  if (isIdle()) return age_s == null ? "last known" : `as of ${lasted(age_s)} ago`
  if (!steps_per_s) return isOver() ? "at the end" : progress?.state ?? "unknown"
  return `${short(steps_per_s)} steps/s${Number.isFinite(remaining_s) ? `, ${lasted(remaining_s)} left` : ""}`
}
function rate(job, { values }) {
  if (isIdle()) return job.progress.state === "stalled" ? figure("throughput", "0", "/s", "training stands still", "var(--warn)") : figure("throughput", "–", "", "unknown")
  const value = isOver() ? median(values) : last(values) ?? job.samples_per_s, members = job.view?.members?.length
  if (job.mode || !Number.isFinite(value)) return figure("throughput", "–", "", "not measured")
  return figure("throughput", count(value), "/s", isOver() ? "median" : members ? `${count(value / members)} each` : "samples", "", spark(values, "#2dd4a7"))
}
function workers(job) {
  const processes = job.procs_per_worker > 1 ? `× ${job.procs_per_worker} processes, ` : ""
  if (isOver()) return figure("workers", count(views().at(-1)?.members.length), "", `${processes}at the end`)
  if (job.stale || !job.workers) return figure("workers", job.wanted ? `?/${job.wanted}` : "–", "", "no leader answers", job.status === "running" ? "var(--warn)" : "")
  const silent = silentSince(), members = job.workers.filter(({ id, state }) => state === "member" && !silent.has(id)).length
  return figure("workers", `${members}/${job.wanted}`, "", `${processes}view ${job.view?.number ?? "–"}`, members < job.wanted ? "var(--warn)" : "")
}
function incidents() {
  const { counts, incidents } = history(), newest = incidents.at(-1)
  if (!newest) return figure("incidents", count(counts.incidents), "", counts.incidents === 0 ? "none recorded" : "unknown")
  return figure("incidents", count(counts.incidents), "", `${plural(counts.lost_steps, "step")} ${isOver() ? "repeated" : `lost; the last ${lasted(Math.max(1, Math.round(now() - newest.at)))} ago`}`, !isOver() && incidents.some(one => one.is_open) ? "var(--warn)" : "")
}
// The checkpoint's age is the work that would be lost if all workers died.
const OVERDUE = 3 // times the interval
function checkpoint(job) {
  const told = name => latest(name).reduce((found, one) => one.at_s > (found?.at_s ?? 0) ? one : found, null)?.value ?? NaN
  const written = history().checkpoints.at(-1), newest = job.checkpoint ?? written
  if (!newest) return figure("checkpoint", "–", "", job.mode ? "up to the script" : !job.history ? "unknown" : isOver() ? "none" : "none yet")
  const age_s = newest.age_s ?? (written?.name === newest.name ? Math.max(0, now() - written.at) : NaN), size = told("orch.checkpoint.size")
  if (isOver()) return figure("checkpoint", count(newest.step), "", "newest saved step")
  return figure("checkpoint age", ...duration(age_s), `step ${count(newest.step)}${size ? `, ${bytes(size)}` : ""}`, age_s > OVERDUE * told("orch.checkpoint.interval") ? "var(--warn)" : "")
}

const SPARK_PART = 0.04 // minimum y range as a fraction of the value, so that small changes look small
function spark(values, color) {
  const shown = values.filter(Number.isFinite).slice(-60)
  if (shown.length < 3) return ""
  const middle = (Math.min(...shown) + Math.max(...shown)) / 2, room = Math.max(Math.max(...shown) - Math.min(...shown), Math.abs(middle) * SPARK_PART) || 1
  const points = shown.map((value, i) => `${(100 * i / (shown.length - 1)).toFixed(1)},${(15 - 26 * (value - middle) / room).toFixed(1)}`).join(" ")
  return `<svg viewBox="0 0 100 30" preserveAspectRatio="none" aria-hidden="true"><polyline points="${points}" fill="none" stroke="${color}" stroke-width="1.6" vector-effect="non-scaling-stroke"/></svg>`
}
const span = workers => Math.max(...[...workers.values()].map(told => told.end_s - told.start_s))
function median(values) {
  const sorted = [...values].sort((a, b) => a - b)
  return sorted.length ? sorted[sorted.length >> 1] : NaN
}
function partShares(steps) {
  const spent = {}
  let whole = 0
  for (const [, workers] of steps) for (const { parts } of workers.values()) for (const [name, seconds] of Object.entries(parts)) { spent[name] = (spent[name] ?? 0) + seconds; whole += seconds }
  return Object.fromEntries(Object.entries(spent).map(([name, seconds]) => [name, seconds / whole]))
}
function drawShares() {
  const shares = partShares(orderedSteps().slice(-200)), names = Object.keys(PHASES).filter(name => name in shares)
  const place = document.getElementById("shares")
  if (!names.length) return fill(place, none(unmeasured("No step has been reported recently.")))
  const useful = 1 - (shares.wait ?? 0) - (shares.recovery ?? 0) - (shares.data ?? 0)
  fill(place, `${state.job.mode ? "<small>forward includes loading the data, and backward includes waiting for other ranks</small>"
    : `<span class="big">${percent(useful)}%</span> <small>of a step is work, not waiting</small>`}
    <div class="share">${names.map(name => `<i style="--c:${PHASES[name]};flex:${(100 * shares[name]).toFixed(2)}" title="${name}"></i>`).join("")}</div>
    <div class="shares">${names.map(name => `<div><span class="key" style="--c:${PHASES[name]}"></span>${name}<span class="number">${percent(shares[name])}%</span></div>`).join("")}</div>`)
}
function drawHeat() {
  const steps = orderedSteps().slice(-HEAT_STEPS - 1, -1) // the newest step is still incomplete
  const bars = [], next = new Map() // worker -> the next step that it reported
  for (const [step, workers] of [...steps].reverse()) {
    const usual = median([...workers.values()].map(told => told.own_s))
    for (const [worker, told] of finished(workers)) {
      const after = next.get(worker) ?? step + 1, isNear = after - step <= APART_STEPS
      next.set(worker, step)
      bars.push({
        row: place(worker), start: step - 0.5, end: (isNear ? after : step + 1) - 0.5, color: heat(told.own_s / usual),
        label: `${esc(worker)}, step ${step}: ${lasted(told.own_s)}, ${(told.own_s / usual).toFixed(2)} times the median`,
      })
    }
  }
  const { rows, told } = slowest(new Set(bars.map(({ row }) => row))), kept = new Set(rows)
  note("heatmap", told)
  const from = steps[0]?.[0] ?? 0, to = steps.at(-1)?.[0] ?? 1
  drawBars("heatmap", rows, bars.filter(({ row }) => kept.has(row)), { start: from - 0.5, end: to + 0.5, absent: unmeasured("No finished step has been reported recently.") })
  legend("heat", [["0.9", heat(0.9)], ["1.1", heat(1.1)], ["1.25", heat(1.25)], ["1.4 and more", heat(1.4)]])
}
function drawPhaseTimes(start_s, end_s) {
  const steps = orderedSteps().slice(0, -1), lines = Object.keys(PHASES).map(name => ({ label: name, color: PHASES[name], times: [], values: [] }))
  for (const [, workers] of steps) {
    const told = finished(workers).map(([, one]) => one), at = Math.max(...told.map(({ end_s }) => end_s))
    for (const line of lines) {
      const sum = told.reduce((whole, { parts }) => whole + (parts[line.label] ?? 0), 0)
      if (told.some(({ parts }) => line.label in parts)) { line.times.push(at); line.values.push(1000 * sum / told.length) }
    }
  }
  legend("step_phases", STEP_PHASES)
  const from = Math.max(start_s, Math.min(...lines.map(line => line.times[0] ?? Infinity)))
  drawLines("phase_times", lines, { start_s: Number.isFinite(from) ? from : start_s, end_s, floor: 0, absent: unmeasured("No step has been reported recently.") })
}

// The Incidents page: the job's history over all its runs. Telemetry adds the replay of a recovery and a checkpoint's cost.
import { ask, isOver, now, state, unmeasured, unseen } from "./feed.js"
import { asking } from "./asking.js"
import { missing } from "./draw.js"
import { history, incidentOf, kindOf, when } from "./history.js"
import { eventTable } from "./lists.js"
import { bytes, clamped, clock, count, esc, figure, fill, lasted, moment, named, none, plural, remedy, table, tag } from "./text.js"
import { PARTS, PHASES } from "./colors.js"
import { drawTime } from "./time.js"
import { drawTimeline } from "./timeline.js"

const AROUND_S = 1.0, UNKNOWN = "The job's history has not been read yet."
const COUNTS = {
  runs: "the first, and each resume", incidents: "of all kinds", failures: "lost workers and broken runs", lost_workers: "died or were removed", lost_hosts: "with all their processes",
  lost_steps: "were computed again", leader_changes: "among the coordinators", checkpoints: "written completely",
}
const detailed = asking("history", 2000), put = (id, html) => fill(document.getElementById(id), html)
let chosen = "", loaded = "", phases = [], spans = []

export const open = id => { if (id) chosen = id } // of an incident, or of its recovery's trace

export function draw() {
  const { counts, incidents } = history(), details = detailed().value
  const recoveries = new Map(details?.incidents?.map(({ id, recovery }) => [id, recovery]))
  const incident = incidents.find(({ id }) => [String(id), recoveries.get(id)?.trace].includes(chosen)) ?? incidents.findLast(({ id }) => recoveries.get(id)) ?? incidents.at(-1)
  put("counts", Object.entries(COUNTS).map(([name, note]) => figure(name.replace("_", " "), count(counts[name]), "", note)).join(""))
  drawTime(); drawRuns(); drawCheckpoints(new Map(details?.checkpoints?.map(({ name, cost }) => [name, cost])))
  put("cards-told", newestOf(incidents, counts.incidents) + (counts.missing_events ? `; may be incomplete: ${plural(counts.missing_events, "event")} missing` : ""))
  put("cards", incidents.map(one => card(one, recoveries.get(one.id), one === incident)).reverse().join("") || none(state.job.history ? "No incident has been recorded." : UNKNOWN))
  document.getElementById("cards").onclick = event => { open(event.target.closest("[data-incident]")?.dataset.incident); draw() }
  drawChosen(incident, recoveries.get(incident?.id), Boolean(details))
}
const newestOf = (shown, total) => shown.length < total ? `the newest ${shown.length} of ${count(total)}; <code>orch history</code> has all` : "newest first"

function drawRuns() {
  const rows = history().runs.map(({ number, started_at, ended_at, first_step, last_step, how, why }) => `<tr><td class="number"><b>${count(number)}</b></td><td class="number">${moment(started_at)}</td>
    <td class="number">${lasted(Math.round((ended_at ?? now()) - started_at))}</td><td class="number">${count(first_step)}</td><td class="number">${count(last_step)}</td><td>${ended_at ? clamped([how, why].filter(Boolean).join(": ")) : "has not ended"}</td></tr>`)
  put("job-runs", rows.length ? table(["run", "started", "lasted", "from step", "to step", "end"], rows.reverse()) : "")
}
function drawCheckpoints(costs) {
  const { counts, checkpoints } = history(), hasCosts = [...costs.values()].some(Boolean)
  const rows = checkpoints.map(({ at, name, step, run }) => {
    const cost = costs.get(name), cells = [when(at), `<b>${count(step)}</b>`, count(run), ...hasCosts ? [bytes(cost?.bytes), lasted(cost?.copy_s), lasted(cost?.write_s)] : []]
    return `<tr>${cells.map(cell => `<td class="number">${cell}</td>`).join("")}<td class="dim">${esc(name)}</td></tr>`
  })
  put("checkpoints-told", rows.length ? `${newestOf(rows, counts.checkpoints)}; <code>orch checkpoint ls</code> shows those that are still kept` : "")
  put("checkpoints", rows.length ? table(["at", "step", "run", ...hasCosts ? ["size", "training paused", "written in"] : [], "name"], rows.reverse())
    : none(state.job.history ? unseen("checkpoints", isOver() ? "No checkpoint was written." : "No checkpoint has been written yet.") : UNKNOWN))
}
function card(incident, recovery, isChosen) {
  const { id, run, at, step, cause, hosts, workers, coordinators, is_open, text, outcome } = incident, { word, hue } = kindOf(incident)
  const facts = {
    run: history().runs.length > 1 && run, step: step == null ? "unknown" : count(step), cause, hosts: named(hosts), workers: named(workers), coordinators: named(coordinators),
    view: named(incident.views),
  }
  return `<button class="incident${isChosen ? " here" : ""}" data-incident="${esc(id)}">
    <span class="row"><span class="top">${tag(word, `var(${hue})`)}${is_open && !isOver() ? tag("ongoing", "var(--warn)") : ""}<span class="end number">${when(at)}</span></span><b>${esc(text)}</b><span>${esc(outcome)}</span></span>
    <span class="facts">${Object.entries(facts).filter(([, value]) => value).map(([name, value]) => `<span>${name} <b>${esc(value)}</b></span>`).join("")}</span>
    ${recovery ? parts(recovery) : ""}${remedy(incident.remedy || (["job-killed", "job-failed"].includes(incident.kind) && run === history().counts.runs && state.job.end?.command))}</button>`
}
function parts({ parts, duration_s, told_by }) {
  const known = Object.entries(PARTS).filter(([name]) => parts[name])
  return `<span class="parts">${known.map(([name, color]) => `<i style="--c:${color};flex:${(100 * parts[name].duration_s / duration_s).toFixed(2)}"></i>`).join("")}</span>
    <span class="facts">${known.map(([name, color]) => `<span><span class="key" style="--c:${color}"></span>${name} <b>${lasted(parts[name].duration_s)}</b></span>`).join("")}${told_by ? `<span>on <b>${esc(told_by)}</b></span>` : ""}</span>`
}
function drawChosen(incident, recovery, hasDetails) {
  const events = incident ? state.events.filter(event => incidentOf(event) === incident).reverse() : []
  document.getElementById("incident-events").parentElement.hidden = !events.length
  document.getElementById("trace").parentElement.hidden = !recovery
  put("incident-events", eventTable(events))
  if (recovery) {
    if (loaded !== `${recovery.trace}/${recovery.spans}`) look(recovery)
    drawReplay(recovery); drawTrace(recovery)
    return
  }
  const untraced = hasDetails ? "The dashboard has no trace of this recovery." : "The dashboard has not answered yet."
  put("replay-span", "")
  missing("replay", !incident ? "There is no incident to replay." : incident.views.length ? unmeasured(untraced, untraced) : "This incident has no recovery to replay.")
}
async function look(recovery) {
  const asked = loaded = `${recovery.trace}/${recovery.spans}`
  const during = `phases?start=${recovery.start_s - 2 * AROUND_S}&end=${recovery.end_s + AROUND_S}&limit=5000`
  const [told, trace] = await Promise.all([ask(during).catch(() => ({ phases: [] })), ask(`traces/${recovery.trace}`).catch(() => ({ spans: [] }))])
  if (asked !== loaded) return
  phases = told.phases.filter(({ name }) => name !== "step"); spans = trace.spans
}
function drawReplay(recovery) {
  const whole = spans.filter(({ name }) => name === "recovery").map(({ start_s, end_s, resource }) => ({ start_s, end_s, worker: resource["orch.worker"] ?? resource["orch.process"] }))
  drawTimeline("replay", phases, whole, recovery.start_s - AROUND_S, recovery.end_s + AROUND_S, "The steps around this recovery are no longer stored.")
  fill(document.getElementById("replay-span"), `${clock(recovery.start_s)} UTC, one second before to one after`)
}
function drawTrace(recovery) {
  const rows = spans.slice(0, 80).map(span => `<tr><td class="number">${(Math.round((span.start_s - recovery.start_s) * 10000) / 10 + 0).toFixed(1)} ms</td><td><span class="key" style="--c:${PARTS[span.name] ?? PHASES[span.name] ?? "var(--dim)"}"></span>${esc(span.name)}</td>
    <td class="number">${lasted(span.end_s - span.start_s)}</td><td>${esc(span.resource["orch.process"] ?? span.resource["orch.worker"])}</td><td class="dim">${esc(span.attributes["orch.reason"] ?? span.attributes["orch.worker"] ?? span.attributes["orch.cause"] ?? "")}</td></tr>`)
  fill(document.getElementById("trace"), rows.length ? table(["after", "span", "took", "reported by", "about"], rows) : none("The parts of this recovery are no longer stored."))
}

// The Incidents page: a card per recovery with the duration of each part, its replay on the timeline, and checkpoints.
import { ask, unseen } from "./feed.js"
import { absent, asking } from "./asking.js"
import { missing } from "./draw.js"
import { bytes, clock, count, esc, fill, lasted, none, table } from "./text.js"
import { PARTS, PHASES } from "./colors.js"
import { drawTimeline } from "./timeline.js"

const AROUND_S = 1.0
const recoveries = asking("incidents", 2000), saved = asking("checkpoints", 2000)
let chosen = "", loaded = "", phases = [], spans = []

export const open = trace => { if (trace) chosen = trace }

export function draw() {
  drawCheckpoints()
  const { value, error } = recoveries(), found = value?.incidents ?? []
  const cards = document.getElementById("cards")
  fill(cards, found.map(card).join("") || (error ? none(error) : absent(value, "No worker has died so far. Recoveries will be listed here.")))
  cards.onclick = event => { const card = event.target.closest("[data-trace]"); if (card) { chosen = card.dataset.trace; draw() } }
  const incident = found.find(({ trace }) => trace === chosen) ?? found[0]
  if (!incident) {
    missing("replay", "Choose a recovery to see what every worker did around it.")
    return fill(document.getElementById("trace"), none("The parts of the chosen recovery are listed here."))
  }
  chosen = incident.trace
  if (loaded !== `${chosen}/${incident.spans}`) look(incident)
  drawReplay(incident); drawTrace(incident)
}
function drawCheckpoints() {
  const { value, error } = saved(), taken = seconds => seconds == null ? "–" : lasted(seconds)
  const become = ({ bytes: size, reasons }) => size != null ? ["complete", "var(--ok)"] : reasons.length ? [`failed: ${reasons.join(", ")}`, "var(--bad)"] : ["–", "var(--dim)"]
  const rows = (value?.checkpoints ?? []).map(one => {
    const [word, hue] = become(one)
    return `<tr><td class="number">${clock(one.start_s)}</td><td class="number"><b>${count(one.step)}</b></td><td><span class="state" style="--hue:${hue}">${esc(word)}</span></td>
    <td class="number">${one.bytes == null ? "–" : bytes(one.bytes)}</td><td class="number">${taken(one.copy_s)}</td><td class="number">${taken(one.write_s)}</td><td class="dim">${esc(one.name)}</td></tr>`
  })
  const heads = ["at", "step", "state", "size", "training paused", "written in", "name"]
  fill(document.getElementById("checkpoints"), rows.length ? table(heads, rows) : error ? none(error) : absent(value, unseen("checkpoints", "No checkpoint has been written yet.")))
}
function card(incident) {
  const named = Object.entries(PARTS).filter(([name]) => incident.parts[name])
  const facts = Object.entries(incident.attributes).filter(([key]) => key.startsWith("orch.")).map(([key, value]) => `<span>${esc(key.slice(5))} <b>${esc(value)}</b></span>`)
  return `<button class="incident${incident.trace === chosen ? " here" : ""}" data-trace="${esc(incident.trace)}">
    <span class="row"><span class="top"><b>${esc(incident.lost.length ? `${incident.lost.join(", ")} died` : incident.reason || "Recovery")}</b><span class="end"><span class="big">${lasted(incident.duration_s)}</span></span></span></span>
    <span class="parts">${named.map(([name, color]) => `<i style="--c:${color};flex:${(100 * incident.parts[name].duration_s / incident.duration_s).toFixed(2)}"></i>`).join("")}</span>
    <span class="facts">${named.map(([name, color]) => `<span><span class="key" style="--c:${color}"></span>${name} <b>${lasted(incident.parts[name].duration_s)}</b></span>`).join("")}</span>
    <span class="facts"><span>at <b>${clock(incident.start_s)}</b></span>${facts.join("")}<span>reported by <b>${esc(incident.told_by)}</b></span></span></button>`
}
async function look(incident) {
  loaded = `${incident.trace}/${incident.spans}`
  const during = `phases?start=${incident.start_s - 2 * AROUND_S}&end=${incident.end_s + AROUND_S}&limit=5000`
  const [told, trace] = await Promise.all([ask(during).catch(() => ({ phases: [] })), ask(`traces/${incident.trace}`).catch(() => ({ spans: [] }))])
  if (incident.trace !== chosen) return
  phases = told.phases.filter(({ name }) => name !== "step"); spans = trace.spans
}
function drawReplay(incident) {
  const whole = spans.filter(({ name }) => name === "recovery").map(({ start_s, end_s, resource }) => ({ start_s, end_s, worker: resource["orch.worker"] ?? resource["orch.process"] }))
  drawTimeline("replay", phases, whole, incident.start_s - AROUND_S, incident.end_s + AROUND_S, "The steps around this recovery are no longer stored.")
  fill(document.getElementById("replay-span"), `${clock(incident.start_s)} UTC, one second before to one after`)
}
function drawTrace(incident) {
  const rows = spans.slice(0, 80).map(span => `<tr><td class="number">${(Math.round((span.start_s - incident.start_s) * 10000) / 10 + 0).toFixed(1)} ms</td><td><span class="key" style="--c:${PARTS[span.name] ?? PHASES[span.name] ?? "var(--dim)"}"></span>${esc(span.name)}</td>
    <td class="number">${lasted(span.end_s - span.start_s)}</td><td>${esc(span.resource["orch.process"] ?? span.resource["orch.worker"])}</td><td class="dim">${esc(span.attributes["orch.reason"] ?? span.attributes["orch.worker"] ?? span.attributes["orch.cause"] ?? "")}</td></tr>`)
  fill(document.getElementById("trace"), rows.length ? table(["after", "span", "took", "reported by", "about"], rows) : none("The parts of this recovery are no longer stored."))
}

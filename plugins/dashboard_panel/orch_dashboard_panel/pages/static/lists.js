// Lists that several pages show (active alerts, insights and events), and the handlers of their buttons.
import { state, ask, isLarge, isOver, post, unmeasured } from "./feed.js"
import { ORDERS } from "./orders.js"
import { incidentOf, when, workersOf } from "./history.js"
import { clock, esc, fillAll, none, remedy, table, tag } from "./text.js"
import { SEVERITY } from "./colors.js"

const ALERTS_SHOWN = 8 // of one rule, in a large job
export function drawAlerts() {
  const seen = new Map(), isShown = ({ name }) => seen.set(name, (seen.get(name) ?? 0) + 1).get(name) <= ALERTS_SHOWN
  const rows = state.alerts.filter(alert => !isOver() || alert.state === "firing").filter(alert => !isLarge() || isShown(alert)).map(alert => {
    const hue = alert.state === "pending" || isOver() ? "var(--dim)" : SEVERITY[alert.severity] ?? "var(--warn)"
    const note = [alert.muted_by && `silenced by ${alert.muted_by}`, alert.acknowledged_by && `acknowledged by ${alert.acknowledged_by}`].filter(Boolean).join(", ")
    const summary = alert.annotations?.summary || alert.annotations?.message || ""
    const seen = alert.acknowledged_by ? "" : `<button class="small" data-act="acknowledge" data-id="${esc(alert.id)}">Acknowledge</button>`
    return `<div class="row alert"><div class="top">${tag(alert.state === "pending" ? "pending" : alert.severity, hue)}<b>${esc(alert.name)}</b>
      <span class="end number">since ${clock(alert.fired_s ?? alert.since_s)}</span></div><p>${esc(summary)}</p>${isOver() ? "" : remedy(alert.annotations?.remedy)}
      ${note ? `<p>${esc(note)}</p>` : ""}
      <div class="does if-running">${seen}<button class="small" data-act="silence" data-name="${esc(alert.name)}">Silence for 1 h</button></div></div>`
  })
  for (const [name, many] of seen) if (many > ALERTS_SHOWN) rows.push(none(`and ${many - ALERTS_SHOWN} more of ${name}: api/v1/alerts lists all`))
  fillAll(".alerts", rows.join("") || none(unmeasured("No rule has found a problem.", "The stored telemetry shows no alert at the end.")))
}
export function drawInsights() {
  const rows = state.insights.map(insight => `<div class="row insight"><div class="top">${tag(insight.severity, SEVERITY[insight.severity])}
    <b>${esc(insight.title)}</b><span class="end"><button class="small" data-act="dismiss" data-id="${esc(insight.id)}">Dismiss</button></span></div>
    <p>${esc(insight.evidence)}</p>${insight.gain ? `<p class="gain">${esc(insight.gain)}</p>` : ""}<p>→ <code>${esc(insight.action)}</code></p></div>`)
  fillAll(".insights", rows.join("") || none(unmeasured("No advice: nothing that was measured so far calls for a change.", "No advice: nothing that was stored of the job's last minutes calls for a change.")))
}
export function drawEvents() {
  const shown = state.events.filter(({ name }) => !isLarge() || name !== "orch.assigned").slice(0, 60)
  fillAll(".events", shown.length ? eventTable(shown, incidentOf) : none(isOver() ? "The job has left no events." : "There are no events yet."))
}
export const eventTable = (events, linked = () => null) => table(["at", "event", "what"], events.map(event => {
  const incident = linked(event), link = incident ? `<a class="replay" href="#incidents/${esc(encodeURIComponent(incident.id))}">Incident</a>` : ""
  return `<tr${incident ? ` class="replays"` : ""}><td class="number">${when(event.at_s)}</td>
    <td><span class="key" style="--c:${SEVERITY[event.severity] ?? SEVERITY.info}" title="${esc(event.severity)}"></span><code>${esc(event.name)}</code></td><td>${brief(event)}${link}</td></tr>`
}))
const MEMBERS_LIMIT = 12
function brief(event) { // a large view's members are only counted
  const { name, text, attributes } = event, many = name === "orch.view" ? workersOf(event).length : 0, cause = attributes?.["orch.cause"]
  return many > MEMBERS_LIMIT ? `<span title="${esc(text)}">${esc(`view ${attributes["orch.view"]}: ${many} members${cause ? ` (${cause})` : ""}`)}</span>` : esc(text)
}

const ACTS = {
  acknowledge: button => ask(`alerts/${button.dataset.id}/acknowledge`, post({ who: "the dashboard" })),
  silence: button => ask("silences", post({ matchers: [`alertname="${button.dataset.name}"`], duration_s: 3600, creator: "the dashboard" })),
  unsilence: button => ask(`silences/${button.dataset.id}`, { method: "DELETE" }),
  dismiss: button => ask(`insights/${encodeURIComponent(button.dataset.id)}/dismiss`, post({})),
  copy: button => navigator.clipboard.writeText(button.dataset.text).then(() => ({ said: "Copied." })),
  ...ORDERS,
}

export function listenToActs() {
  document.addEventListener("click", async event => {
    const replayed = event.target.closest("tr.replays")
    if (replayed && !event.target.closest("a")) location.hash = replayed.querySelector(".replay").hash
    const button = event.target.closest("[data-act]")
    if (!button) return
    button.disabled = true
    try { const answer = await ACTS[button.dataset.act](button); if (answer) say(answer.said ?? "Done.") }
    catch (error) { say(error.status === 401 ? "This needs the job's token: open the page as /?token=TOKEN (the token is in job.json)." : error.message) }
    finally { button.disabled = false }
  })
}
let hide = 0
export function say(sentence) {
  const place = document.getElementById("said")
  place.textContent = sentence; place.classList.add("here")
  clearTimeout(hide); hide = setTimeout(() => place.classList.remove("here"), 6000)
}

// Lists that several pages show (active alerts, insights and events), and the handlers of their buttons.
import { state, ask, isLarge, isOver, now, post } from "./feed.js"
import { ORDERS } from "./orders.js"
import { clock, esc, fill, lasted, none, table, tag } from "./text.js"
import { SEVERITY } from "./colors.js"

const all = (selector, html) => document.querySelectorAll(selector).forEach(place => fill(place, html))

const ALERTS_SHOWN = 8 // of one rule, in a large job
export function drawAlerts() {
  const seen = new Map(), isShown = ({ name }) => seen.set(name, (seen.get(name) ?? 0) + 1).get(name) <= ALERTS_SHOWN
  const rows = state.alerts.filter(alert => !isLarge() || isShown(alert)).map(alert => {
    const hue = alert.state === "pending" ? "var(--dim)" : SEVERITY[alert.severity] ?? "var(--warn)"
    const note = [alert.muted_by && `silenced by ${alert.muted_by}`, alert.acknowledged_by && `acknowledged by ${alert.acknowledged_by}`].filter(Boolean).join(", ")
    const summary = alert.annotations?.summary || alert.annotations?.message || ""
    const seen = alert.acknowledged_by ? "" : `<button class="small" data-act="acknowledge" data-id="${esc(alert.id)}">Acknowledge</button>`
    return `<div class="row alert"><div class="top">${tag(alert.state === "pending" ? "pending" : alert.severity, hue)}<b>${esc(alert.name)}</b>
      <span class="end number">since ${clock(alert.fired_s ?? alert.since_s)}</span></div><p>${esc(summary)}</p>
      ${note ? `<p>${esc(note)}</p>` : ""}
      <div class="does">${seen}<button class="small" data-act="silence" data-name="${esc(alert.name)}">Silence for 1 h</button></div></div>`
  })
  for (const [name, many] of seen) if (many > ALERTS_SHOWN) rows.push(none(`and ${many - ALERTS_SHOWN} more of ${name}: api/v1/alerts lists all`))
  all(".alerts", rows.join("") || none("No rule has found a problem."))
}
export function drawInsights() {
  const rows = state.insights.map(insight => `<div class="row insight"><div class="top">${tag(insight.severity, SEVERITY[insight.severity])}
    <b>${esc(insight.title)}</b><span class="end"><button class="small" data-act="dismiss" data-id="${esc(insight.id)}">Dismiss</button></span></div>
    <p>${esc(insight.evidence)}</p>${insight.gain ? `<p class="gain">${esc(insight.gain)}</p>` : ""}<p>→ <code>${esc(insight.action)}</code></p></div>`)
  all(".insights", rows.join("") || none("No advice: nothing that was measured so far calls for a change."))
}
export function drawEvents() {
  const recovery = recoveries()
  const rows = state.events.filter(({ name }) => !isLarge() || name !== "orch.assigned").slice(0, 60).map(event => {
    const trace = recovery(event), replay = trace ? `<a class="replay" href="#incidents/${esc(trace)}">Replay</a>` : ""
    return `<tr${trace ? ` class="replays" title="show this recovery, part by part"` : ""}><td class="number">${clock(event.at_s)}</td>
    <td><span class="key" style="--c:${SEVERITY[event.severity] ?? SEVERITY.info}" title="${esc(event.severity)}"></span><code>${esc(event.name)}</code></td><td>${brief(event.text)}${replay}</td></tr>`
  })
  all(".events", rows.length ? table(["at", "event", "what"], rows) : none("There are no events yet. They need --telemetry otlp."))
}
const MEMBERS_LIMIT = 12
function brief(text) { // shorten a large view's member list to a count
  const [, view, members, why] = /^(view \d+)(?::| has) ([^(]+)(.*)$/s.exec(text ?? "") ?? [], many = members?.split(",").length ?? 0
  if (isLarge() && view) return `${esc(view)}: ${many > 1 ? `${many} members` : esc(members.trim())} (${briefReason(why.slice(1, -1))})`
  return many > MEMBERS_LIMIT ? `<span title="${esc(text)}">${esc(`${view}: ${many} members ${why}`)}</span>` : esc(text)
}
export function briefReason(reason) { // a view's reason has a clause for each worker that has left or joined
  const clauses = String(reason ?? "").split("; ")
  return isLarge() && clauses.length > 2 ? `<span title="${esc(reason)}">${esc(clauses[0])}, and ${clauses.length - 1} more changes</span>` : esc(reason)
}
// Find the recovery trace of an event: by view number for a view, and by time for a failure that causes a recovery.
const LEADS_TO_ONE = new Set(["orch.died", "orch.lost", "orch.partition"]), SOON_S = 6
function recoveries() {
  const told = [...state.recoveries.values()], byView = new Map(told.map(({ view, trace }) => [view, trace]))
  return ({ name, at_s, attributes }) => {
    if (name === "orch.view") return byView.get(attributes?.["orch.view"])
    if (!LEADS_TO_ONE.has(name)) return undefined
    const apart = one => Math.abs(one.start_s - at_s)
    return told.filter(one => apart(one) < SOON_S).sort((a, b) => apart(a) - apart(b))[0]?.trace
  }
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
    catch (error) { say(/token/.test(error.message) ? "This needs the job's token: open the page as /?token=TOKEN (the token is in job.json)." : error.message) }
    finally { button.disabled = false }
  })
}
let hide = 0
export function say(sentence) {
  const place = document.getElementById("said")
  place.textContent = sentence; place.classList.add("here")
  clearTimeout(hide); hide = setTimeout(() => place.classList.remove("here"), 6000)
}
export const ago = at_s => `${lasted(Math.max(0, now() - at_s))} ${isOver() ? "before the end" : "ago"}`

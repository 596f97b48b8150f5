// The header of all pages: the job's health, leader, term and view, and its current problems with their remedies.
import { state, isMeasured, isOver, now, showsWhole } from "./feed.js"
import { how } from "./ending.js"
import { capital, clock, esc, fill, lasted, moment, remedy } from "./text.js"

const put = (id, text) => { const place = document.getElementById(id); if (place.textContent !== text) place.textContent = text }
const SPLIT = "SplitBrain"

export function verdict() {
  const { status, progress, problems = [], received_s } = state.job
  const firing = state.alerts.filter(alert => alert.state === "firing" && !alert.muted_by)
  if (isOver()) return [capital(how()), { failed: "var(--bad)", finished: "var(--ok)" }[status] ?? "var(--info)"]
  if (!state.isLive && state.hasAnswered) return ["Not connected", "var(--warn)"]
  if (firing.some(alert => alert.name === SPLIT)) return ["Split brain", "var(--bad)"]
  if (received_s || progress?.state === "unknown") return ["Progress unknown", "var(--warn)"]
  if (progress?.state === "stalled") return ["Stalled", "var(--bad)"]
  if (firing.some(alert => alert.severity === "critical")) return ["Degraded", "var(--bad)"]
  if (problems.length || firing.some(alert => alert.severity === "warning")) return ["Needs attention", "var(--warn)"]
  if (!status || status === "unknown") return ["Waiting for the job", "var(--dim)"]
  if (status === "running" && progress?.state === "advancing") return ["Healthy", "var(--ok)"]
  return [capital(status === "running" ? progress?.state ?? status : status), "var(--info)"]
}
function notices() { // [text, remedy, hue]
  const { job, progress, problems = [], received_s, telemetry, step } = state.job, found = []
  if (!isOver()) {
    if (state.lost_s) return [[`The dashboard does not answer. This page shows the job as it was at ${moment(state.lost_s)} UTC.`, `A job's dashboard ends with the job. To open it again: orch dashboard --job ${job ?? "NAME"}`, "var(--warn)"]]
    if (received_s) found.push([`The job's status is ${lasted(Math.round(now() - received_s))} old.`, `To see why: orch status --job ${job}`, "var(--warn)"])
    const hue = progress?.state === "stalled" ? "var(--bad)" : "var(--warn)"
    if (["stalled", "unknown"].includes(progress?.state)) found.push([progress.text, "", hue])
    found.push(...problems.map(({ text, remedy }) => [text, remedy, hue]))
  }
  if (telemetry === "off") found.push(["This job was started without --dashboard. Its history and its curves are shown.", "For step timings, resources, alerts and insights, add --dashboard when you start or resume a job.", "var(--dim)"])
  if (telemetry === "missing" && step) found.push(["No telemetry of this run has reached the dashboard. Its history and its curves are shown.", "Start or resume the job with --dashboard, and without OTEL_EXPORTER_OTLP_ENDPOINT.", "var(--dim)"])
  return found
}
export function drawHeader() {
  const [word, hue] = verdict(), pill = document.getElementById("state"), { job } = state
  put("state", word); pill.style.setProperty("--hue", hue)
  put("job", job.job ?? "–"); put("leader", job.stale ? "none answers" : job.leader ?? "–"); put("term", String(job.term || "–"))
  put("view", String(job.view?.number ?? "–"))
  const firing = state.alerts.filter(alert => alert.state === "firing")
  put("alert-count", isMeasured() || firing.length ? String(firing.length) : "–")
  document.getElementById("alert-count").style.color = firing.length ? (firing.some(a => a.severity === "critical") ? "var(--bad)" : "var(--warn)") : ""
  put("clock", isOver() ? moment(now()) : clock(now())) // a finished job also shows the date
  put("connection", state.isLive ? "" : "not connected: trying again")
  fill(document.getElementById("problems"), notices().map(([text, cure, hue]) => `<div class="problem" style="--hue:${hue}"><b>${esc(text)}</b>${remedy(cure)}</div>`).join(""))
  document.body.classList.toggle("over", isOver()); document.body.classList.toggle("unmeasured", job.telemetry === "off")
  const period = document.getElementById("window")
  if (showsWhole() && period !== document.activeElement) period.value = "all"
  document.title = `${word} · ${job.job ?? "orch"}`
}

// The header of all pages: the job's health, leader, term and view.
import { state, now, isOver } from "./feed.js"
import { how } from "./ending.js"
import { clock, moment } from "./text.js"

const put = (id, text) => { const place = document.getElementById(id); if (place.textContent !== text) place.textContent = text }
const SPLIT = "SplitBrain"

export function verdict() {
  const { status } = state.job
  const firing = state.alerts.filter(alert => alert.state === "firing" && !alert.muted_by)
  if (firing.some(alert => alert.name === SPLIT)) return ["Split brain", "var(--bad)"]
  if (!state.isLive && state.hasAnswered && !isOver()) return ["Not connected", "var(--warn)"]
  if (isOver()) return [how()[0].toUpperCase() + how().slice(1), status === "failed" ? "var(--bad)" : "var(--info)"]
  if (firing.some(alert => alert.severity === "critical")) return ["Degraded", "var(--bad)"]
  if (firing.some(alert => alert.severity === "warning")) return ["Needs attention", "var(--warn)"]
  if (!status || status === "unknown") return ["Waiting for the job", "var(--dim)"]
  if (status !== "running" && status !== "training") return [status[0].toUpperCase() + status.slice(1), "var(--info)"]
  return ["Healthy", "var(--ok)"]
}
export function drawHeader() {
  const [word, hue] = verdict(), pill = document.getElementById("state"), { job } = state
  put("state", word); pill.style.setProperty("--hue", hue)
  put("job", job.job ?? "–"); put("leader", job.leader ?? (isOver() ? "–" : "none")); put("term", String(job.term || "–"))
  put("view", String(job.view?.number ?? "–"))
  const firing = state.alerts.filter(alert => alert.state === "firing")
  put("alert-count", String(firing.length))
  document.getElementById("alert-count").style.color = firing.length ? (firing.some(a => a.severity === "critical") ? "var(--bad)" : "var(--warn)") : ""
  put("clock", isOver() ? moment(now()) : clock(now())) // a finished job also shows the date
  put("connection", state.isLive ? "" : "not connected: trying again")
  document.title = `${word} · ${job.job ?? "orch"}`
}

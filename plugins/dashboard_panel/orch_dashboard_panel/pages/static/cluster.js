// The Cluster page: workers, coordinators, shard assignment, views and connectivity.
import { finished, isFresh, isLarge, isOver, latest, lines, now, orderedSteps, place, process, state, unmeasured, unseen } from "./feed.js"
import { drawBars, drawLines, legend, note } from "./draw.js"
import { absent, asking } from "./asking.js"
import { clamped, count, esc, fill, lasted, none, table } from "./text.js"
import { LINES, PHASES, STEP_PHASES } from "./colors.js"
import { drawLanes } from "./lanes.js"
import { drawEvents } from "./lists.js"
import { silentSince, when } from "./history.js"
import { drawOrders } from "./orders.js"
import { drawReach } from "./reach.js"
import { extremes, natural, slowest } from "./crowd.js"
import { chosenHost, drawHosts, highest } from "./hosts.js"
export { open } from "./hosts.js"

const views = asking("views"), OVER = "The job is over: its workers have ended.", NO_LEADER = "Unknown, because no leader answers."
const HUES = { member: "var(--ok)", leader: "var(--leader)", follower: "var(--text)", gone: "var(--bad)", unknown: "var(--dim)", starting: "var(--info)", ready: "var(--info)", leaving: "var(--warn)", silent: "var(--warn)" }
const stateOf = word => `<span class="state" style="--hue:${HUES[word] ?? "var(--dim)"}">${esc(word)}</span>`
const put = (id, html) => fill(document.getElementById(id), html)

export function draw() {
  if (isLarge()) drawHosts()
  drawLanes("members"); drawWorkers(); drawOrders(); drawCoordinators(); drawReach(); drawShards(); drawViews(); drawEvents(); drawShares()
  const end_s = now(), start_s = end_s - state.window_s
  if (isLarge()) drawSummary("worker_times", "orch.pass.duration", start_s, end_s, unmeasured("No pass has been reported recently."), 1000)
  else drawWorkerTimes(start_s, end_s)
  drawProcesses("terms", "orch.raft.term", process, start_s, end_s, unmeasured("No coordinator has reported its term recently."))
  drawProcesses("heartbeats", "orch.worker.heartbeat.age", labels => place(labels.orch_worker), start_s, end_s, unmeasured("No leader has reported heartbeats recently."))
}
function drawWorkers() {
  const { job } = state, ages = new Map(latest("orch.worker.heartbeat.age").map(({ labels, value, at_s }) => [labels.orch_worker, [value, at_s]]))
  const silent = silentSince(), front = job.step ?? 0, isOwned = (job.workers ?? []).some(worker => worker.owned_bytes)
  const rows = shownWorkers().map(worker => {
    const [age_s, at_s] = ages.get(worker.id) ?? [NaN, 0], isHeard = isFresh(at_s)
    return `<tr><td><b>${esc(worker.id)}</b></td><td>${stateOf(worker.state === "member" && silent.has(worker.id) ? "silent" : worker.state)}</td><td class="dim">${esc(worker.host)}</td><td class="number">${[worker.pid ?? "–", ...worker.other_pids ?? []].join(" ")}</td>
      <td class="number">${count(worker.step ?? NaN)}</td><td class="number">${worker.step == null ? "–" : count(Math.max(0, front - worker.step))}</td>
      <td class="number">${worker.pass_ms ? `${worker.pass_ms.toFixed(1)} ms` : "–"}</td>${isOwned ? `<td class="number">${((worker.owned_bytes ?? 0) / 1e6).toFixed(1)} MB</td>` : ""}
      ${isLarge() ? "" : `<td class="number">${isHeard ? lasted(age_s) : "–"}</td>`}<td class="dim">${esc(worker.doing)}</td></tr>`
  })
  put("workers", rows.length ? table(["worker", "state", "host", "pid", "step", "behind", "pass", ...(isOwned ? ["owns"] : []), ...(isLarge() ? [] : ["last heard"]), "doing"], rows) : none(isOver() ? OVER : job.stale ? NO_LEADER : "The job has not reported any workers yet."))
  put("workers-told", job.stale && !isOver() ? `no leader answers; ${job.age_s == null ? "the age of these rows is unknown" : `as of ${lasted(job.age_s)} ago`}` : isLarge() && rows.length ? esc(`of ${chosenHost()}; click another host to see its workers`) : "")
}
const shownWorkers = () => isOver() ? [] : (state.job.workers ?? []).filter(({ host }) => !isLarge() || host === chosenHost())
function drawCoordinators() {
  if (isOver()) return put("coordinators", none("The job is over: its coordinators have ended."))
  const told = metric => new Map(latest(metric).filter(({ at_s }) => isFresh(at_s)).map(({ labels, value }) => [labels.orch_process || labels.instance, value]))
  const terms = told("orch.raft.term"), touch = told("orch.raft.quorum"), commits = lines("orch.raft.commit.index"), entries = id => commits.filter(({ labels }) => process(labels) === id)
  const mute = new Set(state.reach.partitions.filter(({ healed_s }) => healed_s === null).flatMap(({ ends }) => ends))
  const rows = (state.job.coordinators ?? []).map(({ id, role, address, pid }) => {
    const behind = touch.has(id) ? lag(entries(state.job.leader), entries(id)) : NaN, answers = mute.has(id) || role === "unreachable" ? ["no", "var(--bad)"] : role === "unknown" ? ["–", "var(--dim)"] : ["yes", "var(--ok)"]
    const majority = touch.has(id) ? (touch.get(id) ? ["yes", "var(--ok)"] : ["no", "var(--bad)"]) : ["–", "var(--dim)"]
    return `<tr><td><b>${esc(id)}</b></td><td>${stateOf(role)}</td><td class="number">${count(terms.get(id) ?? NaN)}</td><td class="number" title="log entries that the leader has committed and this coordinator has not">${count(behind)}</td>
      <td title="whether it can reach a majority of the coordinators">${word(majority)}</td><td>${word(answers)}</td><td class="dim">${esc(address)}</td><td class="number">${pid ?? "–"}</td></tr>`
  })
  const heads = ["coordinator", "role", "term", "behind", "majority", "answers", "address", "pid"]
  put("coordinators", rows.length ? table(heads, rows) : none("The job has not reported any coordinators yet."))
}
// Return how many log entries the replica lagged behind the leader at its latest report. They report at different
// times.
function lag(leader, replica) {
  const newest = replica.reduce((found, { times, values }) => times.at(-1) > found[0] ? [times.at(-1), values.at(-1)] : found, [-Infinity, NaN])
  const before = leader.flatMap(({ times, values }) => values.filter((_, i) => times[i] <= newest[0]))
  return before.length ? Math.max(0, Math.max(...before) - newest[1]) : NaN
}
const word = ([text, hue]) => `<span class="state" style="--hue:${hue}">${text}</span>`
function drawShards() {
  const owners = shownWorkers().flatMap(worker => (worker.shards ?? []).map(shard => [shard, worker.id])).sort((a, b) => a[0] - b[0])
  const ids = [...new Set(owners.map(([, id]) => id))].sort(natural), color = id => LINES[ids.indexOf(id) % LINES.length]
  const legend = ids.map(id => `<span><i style="--c:${color(id)}"></i>${esc(id)}: ${owners.filter(([, owner]) => owner === id).length}</span>`).join("")
  put("shards", owners.length ? `<div class="grid">${owners.map(([shard, id]) => `<span class="number" style="--c:${color(id)}" title="shard ${shard}: ${esc(id)}">${shard}</span>`).join("")}</div><div class="legend">${legend}</div>`
    : none(isOver() ? OVER : unseen("shards", state.job.stale ? NO_LEADER : "No worker has reported its shards yet.")))
}
function drawViews() {
  const { value } = views()
  const rows = (value?.views ?? []).slice(0, 60).map(view => `<tr><td class="number"><b>${view.number}</b></td><td class="number">${when(view.at_s)}</td>
    <td class="number">${esc(Array.isArray(view.members) ? view.members.length : view.members ?? "–")}</td><td>${esc(view.cause ?? "")}</td><td class="dim">${clamped(view.reason)}</td></tr>`)
  put("views", rows.length ? table(["view", "at", "members", "cause", "reason"], rows) : absent(value, isOver() ? "No view was recorded." : "There is no view yet."))
}
function drawShares() {
  const spent = new Map()
  for (const [, workers] of orderedSteps().slice(-121, -1)) for (const [worker, { parts }] of workers) {
    const told = spent.get(place(worker)) ?? spent.set(place(worker), {}).get(place(worker))
    for (const [name, seconds] of Object.entries(parts)) told[name] = (told[name] ?? 0) + seconds
  }
  const { rows, told } = slowest(new Set(spent.keys())), bars = []
  for (const row of rows) {
    const parts = spent.get(row), whole = Object.values(parts).reduce((sum, seconds) => sum + seconds, 0)
    let from = 0
    for (const name of Object.keys(PHASES).filter(name => parts[name])) {
      const share = 100 * parts[name] / whole
      bars.push({ row, start: from, end: from += share, color: PHASES[name], label: `${esc(row)}: ${share.toFixed(1)}% ${name}` })
    }
  }
  note("worker_shares", told)
  drawBars("worker_shares", rows, bars, { start: 0, end: 100, absent: unmeasured("No step has been reported recently.") })
  legend("step_phases", STEP_PHASES)
}
function drawWorkerTimes(start_s, end_s) {
  const found = new Map()
  for (const [, workers] of orderedSteps().slice(0, -1)) for (const [worker, told] of finished(workers)) {
    const line = found.get(place(worker)) ?? found.set(place(worker), { label: place(worker), times: [], values: [] }).get(place(worker))
    line.times.push(told.end_s); line.values.push(1000 * told.own_s)
  }
  const shown = extremes([...found.values()].sort((a, b) => natural(a.label, b.label)))
  const from = Math.max(start_s, Math.min(...shown.map(line => line.times[0])))
  drawLines("worker_times", shown, { start_s: Number.isFinite(from) ? from : start_s, end_s, floor: 0, absent: unmeasured("No finished step has been reported recently.") })
  legend("worker_times", shown.map((line, i) => [line.label, line.color ?? LINES[i % LINES.length]]))
}
// Draw a large job's summary of a metric. If it has several directions, draw only the median and the highest of each.
const STATS = { lowest: "#4f9cf9", median: "#2dd4a7", p95: "#e0b341", highest: "#ef7d57" }, ORDER = Object.keys(STATS)
export function drawSummary(name, metric, start_s, end_s, absent, factor = 1) {
  const way = labels => labels.network_io_direction ?? labels.disk_io_direction, who = highest(metric)
  const found = lines(metric).filter(({ labels }) => !way(labels) || ["median", "highest"].includes(labels.stat))
  const shown = joined(found, labels => [way(labels), labels.stat].filter(Boolean).join(" ")).sort((a, b) => ORDER.indexOf(a.label) - ORDER.indexOf(b.label) || natural(a.label, b.label))
    .map(({ label, times, values }, i) => ({ label: label === "highest" && who ? `highest (${who})` : label, color: STATS[label] ?? LINES[i % LINES.length], times, values: values.map(value => factor * value) }))
  const from = Math.max(start_s, Math.min(...shown.map(({ times }) => times[0])))
  drawLines(name, shown, { start_s: Number.isFinite(from) ? from : start_s, end_s, floor: 0, absent })
  legend(name, shown.map(({ label, color }) => [label, color]))
}
export function drawProcesses(name, metric, labelOf, start_s, end_s, absent) {
  if (lines(metric).some(({ labels }) => labels.stat)) return drawSummary(name, metric, start_s, end_s, absent)
  const shown = extremes(joined(lines(metric), labelOf).filter(({ times }) => times.at(-1) >= start_s).sort((a, b) => natural(a.label, b.label)))
  const from = Math.max(start_s, Math.min(...shown.map(({ times }) => times[0])))
  drawLines(name, shown, { start_s: Number.isFinite(from) ? from : start_s, end_s, floor: 0, absent })
  legend(name, shown.map((line, i) => [line.label, line.color ?? LINES[i % LINES.length]]))
  return shown.length > 0
}
// Merge series with the same label, such as a slot's incarnations or the reports of successive leaders, into one line.
export function joined(found, labelOf) {
  const kept = new Map()
  for (const { labels, times, values } of [...found].sort((a, b) => (a.times[0] ?? 0) - (b.times[0] ?? 0))) {
    const label = labelOf(labels) ?? "", line = kept.get(label) ?? kept.set(label, { label, times: [], values: [] }).get(label)
    const from = times.findIndex(at => at > (line.times.at(-1) ?? -Infinity))
    if (from >= 0) { line.times = line.times.concat(times.slice(from)); line.values = line.values.concat(values.slice(from)) }
  }
  return [...kept.values()]
}

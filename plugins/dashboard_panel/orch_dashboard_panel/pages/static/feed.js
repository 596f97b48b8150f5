// The tab's copy of the job's data: loaded from the REST API, then updated by the stream. All buffers are bounded.
const TOPICS = ["job", "events", "alerts", "insights", "reach", "phases", "spans", "backfill"]
export const METRICS = [
  "orch.train.loss", "orch.train.evaluated", "orch.train.samples", "orch.step.number", "orch.raft.term", "orch.raft.quorum", "orch.raft.commit.index", "orch.worker.heartbeat.age",
  "orch.checkpoint.age", "orch.checkpoint.interval", "orch.checkpoint.size",
  "process.memory.usage", "process.cpu.utilization", "system.cpu.utilization", "system.memory.utilization",
  "system.network.io", "system.disk.io", "hw.gpu.utilization", "hw.gpu.memory.usage", "hw.gpu.memory.limit",
]
// A large job has a series of these metrics for each worker, host or device. Its pages use the dashboard's summaries of
// them, and do without the unsummarized ones.
const SUMMARIZED = new Set([
  "orch.train.samples", "orch.pass.duration", "orch.worker.heartbeat.age", "process.memory.usage", "process.cpu.utilization", "system.cpu.utilization",
  "system.memory.utilization", "system.network.io", "system.disk.io", "hw.gpu.utilization", "hw.gpu.memory.usage",
])
const UNSUMMARIZED = new Set(["hw.gpu.memory.limit"]), SUMMARY = "orch.summary."
export const isLarge = () => state.job.is_large === true
const source = name => isLarge() && SUMMARIZED.has(name) ? SUMMARY + name : name
const metrics = () => isLarge() ? [...new Set([...METRICS, ...SUMMARIZED])].filter(name => !UNSUMMARIZED.has(name)).map(source) : METRICS
const POINTS_LIMIT = 2400, PHASES_LIMIT = 20000, STEPS_LIMIT = 300, EVENTS_LIMIT = 500, SERIES_LIMIT = 400, RECOVERIES_LIMIT = 300

export const state = {
  job: { status: "unknown" }, events: [], viewEvents: [], alerts: [], insights: [],
  reach: { leader: "", nodes: [], cut: [], unknown: [], partitions: [] }, // connectivity
  recoveries: new Map(), // span -> { start_s, end_s, worker }
  series: new Map(), // metric -> Map(key -> { labels, times, values })
  phases: [], // { start_s, end_s, step, worker, name }
  steps: new Map(), // step -> Map(worker -> { start_s, end_s, own_s, parts })
  window_s: 300, isWhole: null, // null: only once the job is over
  lost_s: null, // when the connection to the dashboard was lost
  isLive: false, hasAnswered: false,
}
let newest_s = 0, arrived_ms = 0, socket = null, wait_ms = 500
const OVER = new Set(["finished", "stopped", "failed", "interrupted"])
export const isOver = () => OVER.has(state.job.status)
// Return the text for an empty panel. Under `orch torchrun` the script trains by itself, so some panels stay empty.
export const unseen = (what, otherwise) => state.job.mode ? `orch ${state.job.mode} does not see the script's ${what}.` : otherwise

export const isMeasured = () => state.job.telemetry === "received"
// Return why a panel that needs telemetry is empty. `otherwise` applies to a running job that sends telemetry.
export function unmeasured(otherwise, ifOver = "No telemetry of this period is stored.") {
  if (state.job.telemetry === "off") return "Not measured: the job was started without --dashboard."
  if (state.job.telemetry === "missing") return "No telemetry of this run has reached the dashboard."
  return isOver() ? ifOver : otherwise
}

// Return the job's current time: its newest point plus the time since that arrived. It stops with the job or the connection.
export function now() {
  if (isOver() && state.job.ended_s) return state.job.ended_s
  if (state.lost_s) return state.lost_s
  return newest_s ? newest_s + (performance.now() - arrived_ms) / 1000 : Date.now() / 1000
}
function seen(at_s) {
  if (at_s > newest_s + (performance.now() - arrived_ms) / 1000) { newest_s = at_s; arrived_ms = performance.now() }
}

export async function ask(path, given = {}) {
  const answer = await fetch(`api/v1/${path}`, given)
  const body = await answer.json().catch(() => ({}))
  if (!answer.ok) throw Object.assign(new Error(body.detail || body.error || `the dashboard answers ${answer.status}`), { status: answer.status })
  return body
}
export const post = body => ({ method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body) })
export const range = (query, window_s = state.window_s) =>
  ask(`query_range?query=${encodeURIComponent(query)}&start=${now() - window_s}&step=${Math.max(0.5, window_s / 400)}`)

export const start = () => connect()
export async function load() { // also called after a gap frame, and when the time range changes
  const job = await ask("job").catch(() => null)
  if (job) { seen(job.now_s); takeJob(job.status) }
  subscribe()
  const [all, views] = await Promise.all(["&without=orch.checkpoint", "&name=orch.view"].map(only => ask(`events?limit=${EVENTS_LIMIT}${only}`).catch(() => ({ events: [] }))))
  state.events = all.events; state.viewEvents = views.events // apart, so that other events cannot displace the views
  const [reach, recoveries] = await Promise.all([ask("reach").catch(() => ({})), ask(`traces?name=recovery&limit=${RECOVERIES_LIMIT}`).catch(() => ({}))])
  if (reach.nodes) state.reach = reach
  state.recoveries.clear()
  takeSpans((recoveries.spans ?? []).reverse())
  const phasesOf = last_s => ask(`phases?start=${now() - last_s}&limit=5000`).catch(() => ({ phases: [] }))
  let phases = await phasesOf(30)
  if (!phases.phases.length && isOver()) phases = await phasesOf(600) // a script may go on after its last step, and a kill loses the newest telemetry
  state.phases = []; state.steps.clear(); loaded.clear()
  takePhases(phases.phases)
  if (state.steps.size) state.steps.delete(Math.min(...state.steps.keys())) // the first step may be incomplete
  for (const { worker, start_s } of phases.phases) loaded.set(worker, Math.max(start_s, loaded.get(worker) ?? 0))
  await Promise.all(metrics().map(loadMetric))
}
export const showsWhole = () => state.isWhole ?? isOver()
function takeJob(status) {
  state.job = status; state.hasAnswered = true
  if (showsWhole()) state.window_s = Math.max(60, Math.ceil(now() - (status.history?.runs[0]?.started_at ?? status.started_at ?? now())))
}
let wasLarge = false
function subscribe() {
  if (wasLarge !== isLarge()) state.series.clear()
  wasLarge = isLarge()
  document.body.classList.toggle("large", wasLarge)
  if (socket?.readyState === WebSocket.OPEN) socket.send(JSON.stringify({ op: "subscribe", topics: [...TOPICS, ...metrics().map(name => `metric:${name}`)] }))
}
// Metrics loaded as raw points: counters, whose rates a query grid would distort, and those that show who was present.
const RAW = new Set(["orch.train.samples", "orch.raft.term", "orch.worker.heartbeat.age", "system.network.io", "system.disk.io"])
const RAW_S = 900
async function loadMetric(name) {
  const end_s = now()
  if ((RAW.has(name) || name.startsWith(SUMMARY)) && state.window_s <= RAW_S) return loadPoints(name, end_s)
  const query = `${encodeURIComponent(`{"${name}"}`)}&start=${end_s - state.window_s}&step=${Math.max(0.5, state.window_s / 400)}`
  const answer = await ask(`query_range?query=${query}`).catch(() => null)
  const lines = new Map()
  for (const { metric, values } of answer?.data.result ?? []) {
    const { __name__, ...labels } = metric
    const times = values.map(([at]) => at), read = values.map(([, text]) => text === "NaN" ? NaN : Number(text.replace("+Inf", "Infinity")))
    lines.set(keyOf(labels), { labels, times, values: read })
  }
  state.series.set(name, lines)
}
async function loadPoints(name, end_s) {
  const answer = await ask(`export?match=${encodeURIComponent(`{"${name}"}`)}&start=${end_s - state.window_s}`).catch(() => null)
  state.series.set(name, new Map())
  for (const { labels, points } of answer?.series ?? []) takePoints(name, { labels, times: points.map(([at]) => Date.parse(at) / 1000), values: points.map(([, value]) => value) })
}
const loaded = new Map() // worker -> start of its newest phase from REST, to skip duplicates in the stream
const keyOf = labels => JSON.stringify(Object.entries(labels).sort())

// `load` subscribes before it loads anything but the status, so that no update is missed. Frames that arrive meanwhile are queued.
function connect() {
  let waiting = []
  socket = new WebSocket(new URL("api/v1/stream", location.href).href.replace(/^http/, "ws"))
  const filled = new Promise(done => { socket.onopen = async () => {
    wait_ms = 500; state.isLive = true; state.lost_s = null
    await load().catch(() => {})
    waiting.forEach(take); waiting = null
    done()
  } })
  socket.onmessage = message => waiting ? waiting.push(JSON.parse(message.data)) : take(JSON.parse(message.data))
  socket.onclose = () => {
    state.isLive = false; state.lost_s = now()
    setTimeout(connect, wait_ms)
    wait_ms = Math.min(8000, wait_ms * 2)
  }
  return filled
}
function take({ topic, data }) {
  if (topic === "job") {
    if (!isOver() && OVER.has(data.status)) state.isWhole ??= state.job.status === "unknown" // an open tab keeps its period
    takeJob(data)
    if (isLarge() && !wasLarge) { subscribe(); load() }
  }
  else if (topic === "alerts" || topic === "insights" || topic === "reach") state[topic] = data
  else if (topic === "events") {
    state.events = withNew(state.events, data.filter(({ name }) => name !== "orch.checkpoint")) // the history lists those
    state.viewEvents = withNew(state.viewEvents, data.filter(({ name }) => name === "orch.view"))
  }
  else if (topic === "phases") takePhases(rows(data).filter(({ worker, start_s }) => start_s > (loaded.get(worker) ?? 0)))
  else if (topic === "spans") takeSpans(data)
  else if (topic === "gap" || topic === "backfill") load()
  else if (topic.startsWith("metric:")) data.forEach(frame => takePoints(topic.slice(7), frame))
}
const identity = ({ at_s, name, attributes }) => JSON.stringify([at_s, name, attributes])
function withNew(events, fresh) { // newest first
  const known = new Set(events.slice(0, 50).map(identity))
  return [...fresh.filter(event => !known.has(identity(event))).reverse(), ...events].slice(0, EVENTS_LIMIT)
}
const rows = columns => columns.start_s.map((start_s, i) =>
  ({ start_s, end_s: columns.end_s[i], step: columns.step[i], worker: columns.worker[i], name: columns.name[i] }))

function takePoints(name, { labels, times, values }) {
  const lines = state.series.get(name) ?? state.series.set(name, new Map()).get(name)
  const key = keyOf(labels)
  if (!lines.has(key) && lines.size >= SERIES_LIMIT) return
  const line = lines.get(key) ?? lines.set(key, { labels, times: [], values: [] }).get(key)
  const apart_s = state.window_s / POINTS_LIMIT
  times.forEach((at, i) => {
    const last = line.times.at(-1) ?? -Infinity
    if (at - last >= apart_s) { line.times.push(at); line.values.push(values[i] ?? NaN) }
    seen(at)
  })
  if (times.length) line.newest = [times.at(-1), values.at(-1)] // not thinned out
  if (line.times.length > POINTS_LIMIT * 1.2) { line.times.splice(0, line.times.length - POINTS_LIMIT); line.values.splice(0, line.values.length - POINTS_LIMIT) }
}
function takeSpans(fresh) {
  for (const { id, trace, name, start_s, end_s, resource } of fresh) if (name === "recovery") {
    state.recoveries.set(`${trace} ${id}`, { start_s, end_s, worker: resource["orch.worker"] ?? resource["orch.process"] ?? "" })
    seen(end_s)
  }
  const many = state.recoveries.size - RECOVERIES_LIMIT
  if (many > 0) [...state.recoveries.keys()].slice(0, many).forEach(key => state.recoveries.delete(key))
}
const OWN = new Set(["data", "forward", "backward", "optimizer"])
function takePhases(fresh) {
  for (const phase of fresh) {
    if (phase.name === "step") continue
    state.phases.push(phase)
    const workers = state.steps.get(phase.step) ?? state.steps.set(phase.step, new Map()).get(phase.step)
    const told = workers.get(phase.worker) ?? workers.set(phase.worker, { start_s: Infinity, end_s: 0, own_s: 0, parts: {} }).get(phase.worker)
    const lasted = phase.end_s - phase.start_s
    told.start_s = Math.min(told.start_s, phase.start_s); told.end_s = Math.max(told.end_s, phase.end_s)
    told.parts[phase.name] = (told.parts[phase.name] ?? 0) + lasted
    if (OWN.has(phase.name)) told.own_s += lasted
    seen(phase.end_s)
  }
  if (state.phases.length > PHASES_LIMIT * 1.2) state.phases.splice(0, state.phases.length - PHASES_LIMIT)
  if (state.steps.size > STEPS_LIMIT) [...state.steps.keys()].sort((a, b) => a - b).slice(0, state.steps.size - STEPS_LIMIT).forEach(step => state.steps.delete(step))
}

// ---- questions
export const lines = name => [...(state.series.get(source(name))?.values() ?? [])]
export const orderedSteps = () => [...state.steps.entries()].sort((a, b) => a[0] - b[0])
export const isFresh = at_s => now() - at_s < 5 // older points are stale
// All workers finish a step together, so one whose phases end much earlier than the others' did not finish it.
const EARLY_PART = 0.2
export function finished(workers) {
  const told = [...workers.values()], end_s = Math.max(...told.map(one => one.end_s)), whole_s = end_s - Math.min(...told.map(one => one.start_s))
  return [...workers].filter(([, one]) => end_s - one.end_s < EARLY_PART * whole_s)
}
export const place = worker => String(worker ?? "").split(".")[0] // the slot of w2.3 is w2
export const process = labels => place(labels.orch_process || labels.orch_worker || labels.instance || "job")
export function latest(name) {
  return lines(name).map(({ labels, times, values, newest = [times.at(-1) ?? 0, values.at(-1)] }) => ({ labels, at_s: newest[0], value: newest[1] }))
}
// Average a metric, or its rate, over equal time buckets, then average or sum over its series. Empty buckets are
// omitted.
export function bucketed(name, { sum = false, rate = false, apart_s = Math.max(2, state.window_s / 240) } = {}) {
  const end = Math.floor(now() / apart_s), begin = end - Math.floor(state.window_s / apart_s), size = end - begin
  const [totals, counts, moments, heard] = Array.from({ length: 4 }, () => new Float64Array(size))
  for (const line of lines(name)) {
    const own = new Float64Array(size), told = new Float64Array(size)
    line.times.forEach((at, i) => {
      const where = Math.floor(at / apart_s) - begin
      let value = line.values[i]
      if (rate) value = line.values[i - 1] ? (line.values[i] - line.values[i - 1]) / (at - line.times[i - 1]) : NaN // the time of a counter's initial 0 is a guess
      if (where < 0 || where >= size || Number.isNaN(value) || (rate && value < 0)) return
      own[where] += value; told[where]++; moments[where] += at; heard[where]++
    })
    for (let i = 0; i < size; i++) if (told[i]) { totals[i] += own[i] / told[i]; counts[i]++ }
  }
  const told = Array.from(counts.keys()).filter(i => counts[i])
  return { times: told.map(i => moments[i] / heard[i]), values: told.map(i => sum ? totals[i] : totals[i] / counts[i]) }
}

// Queries of the job's history, as `orch status` reports it. They use the fields of events and incidents, never their text.
import { isFresh, isOver, latest, now, place, state } from "./feed.js"
import { clock, moment } from "./text.js"

const UNKNOWN = { counts: {}, time: {}, runs: [], checkpoints: [], incidents: [] }
const SILENT_S = 2 // the leader's threshold
const SAME_S = 0.001, NOTICED_S = 15 // a new leader reports a dead coordinator as silent within this time
export const LOSSES = new Set(["worker-lost", "host-lost", "coordinator-lost"])
const SEVERE = new Set([...LOSSES, "no-leader", "job-killed", "job-failed"])

export const history = () => state.job.history ?? UNKNOWN
export const runAt = at_s => history().runs.findLast(run => run.started_at <= at_s)
export const endOf = run => Math.min(run?.ended_at ?? Infinity, now())
export const kindOf = ({ kind }) => ({ word: kind.replaceAll("-", " "), hue: SEVERE.has(kind) ? "--bad" : "--warn" })
export const when = at_s => at_s && moment(at_s).slice(0, 10) !== moment(now()).slice(0, 10) ? moment(at_s).slice(5) : clock(at_s) // with the date of another day
export const workersOf = event => event.workers ??= (event.attributes?.["orch.workers"] || event.attributes?.["orch.worker"])?.split(",") ?? []

// Return the views of all runs whose members are known, oldest first.
export function views() {
  const found = state.viewEvents.map(event => ({ at_s: event.at_s, members: workersOf(event), cause: event.attributes["orch.cause"] })), { view, started_at } = state.job
  if (view) found.push({ at_s: started_at + view.at_s, members: view.members.map(member => member.worker ?? member), cause: view.cause }) // its event may be on its way
  return found.filter(({ members }) => members.length).sort((a, b) => a.at_s - b.at_s)
}
// Return the incident that an event belongs to, if any. Events that came as telemetry name only their subjects.
export function incidentOf({ name, at_s, attributes = {} }) {
  const { incidents } = history(), run = runAt(at_s)?.number
  if ("orch.run" in attributes) return incidents.find(({ id }) => id === attributes["orch.incident"])
  return incidents.findLast(one => one.run === run && (["orch.view", "orch.recovered"].includes(name) ? one.views.includes(attributes["orch.view"])
    : Math.abs(one.at - at_s) < SAME_S || name === "orch.died" && one.workers.includes(attributes["orch.worker"])
      || name === "orch.healed" && Math.abs(one.ended_at - at_s) < SAME_S))
}
// Return the workers of a running job from which nothing is heard, each with the time of its last report.
export function silentSince() {
  if (isOver()) return new Map()
  const { workers = [], progress, age_s, received_s } = state.job, view = views().at(-1)
  const unknown = received_s || progress?.state === "unknown" ? view?.members ?? [] : workers.filter(({ state }) => state === "unknown").map(({ id }) => id)
  return new Map([
    ...progress?.state === "advancing" && !received_s ? [] : unknown.map(id => [id, received_s ?? (age_s == null ? view?.at_s : now() - age_s)]), // a step needs every member
    ...workers.filter(({ is_silent }) => is_silent).map(({ id, host }) => [id, history().incidents.findLast(one => one.is_open && one.hosts.includes(host))?.at ?? now()]),
    ...latest("orch.worker.heartbeat.age").filter(({ at_s, value }) => isFresh(at_s) && value > SILENT_S).map(({ labels, at_s, value }) => [labels.orch_worker, at_s - value]),
  ])
}
// Return the partitions, without the silence of processes that turned out to be dead.
export function networkPartitions() {
  const losses = history().incidents.filter(({ kind, cause }) => LOSSES.has(kind) && cause !== "silence")
  return state.reach.partitions.filter(({ ends, since_s }) => !losses.some(({ at, ended_at, workers, coordinators }) =>
    at - SAME_S <= since_s && since_s <= (ended_at ?? endOf(runAt(at))) + NOTICED_S && ends.some(end => coordinators.includes(end) || workers.some(id => place(id) === end))))
}

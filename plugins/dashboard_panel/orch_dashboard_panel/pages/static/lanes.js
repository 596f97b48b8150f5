// The membership timeline: a row per slot and coordinator that shows presence, leadership and network partitions.
// The workers' rows come from the job's history, and the coordinators' from telemetry. Nothing is drawn between runs.
import { isLarge, isOver, lines, place, state, now } from "./feed.js"
import { drawBars, legend, note } from "./draw.js"
import { LOSSES, endOf, history, networkPartitions, runAt, silentSince, views } from "./history.js"
import { STATES } from "./colors.js"
import { esc, lasted } from "./text.js"
import { natural } from "./crowd.js"

const GAP_S = 4.5 // coordinators export at least every three seconds
const LOST_S = 15 // a live process on a busy host may be silent this long
const LANES_LIMIT = 16 // worker rows; those that were absent or cut off take priority
const PAUSE_ENDS = new Set(["orch.recovered", "orch.resumed", "orch.restart"])
const WORDS = { member: "member", paused: "paused", gone: "away", cut: "cut off", unknown: "no report", follower: "coordinator", leader: "leader" }
const bar = (row, kind, from, to, more = {}) => ({ row, kind, from, to, ...more })

export function drawLanes(name) {
  const end_s = now(), start_s = Math.max(end_s - state.window_s, history().runs[0]?.started_at ?? 0), isShown = ({ from, to }) => to > Math.max(from, start_s)
  const stays = history().runs.flatMap(memberships).filter(isShown), replicas = history().runs.flatMap(coordinators).filter(isShown), cuts = partitions().filter(isShown)
  const { workers, told } = chosen(stays, cuts), rows = [...workers, ...[...new Set(replicas.map(({ row }) => row))].sort(natural)]
  const own = stays.filter(({ row }) => workers.includes(row)), bars = [...own, ...interruptions(own).filter(isShown), ...replicas, ...cuts.filter(({ row }) => rows.includes(row))]
  drawBars(name, rows, bars.map(({ row, kind, from, to, who = row, ...more }) => (
    { row, start: Math.max(from, start_s) * 1000, end: to * 1000, color: STATES[kind], label: esc(`${who}: ${WORDS[kind]} for ${lasted(to - from)}`), ...more }
  )), { start: start_s * 1000, end: end_s * 1000, absent: stays.length ? "No worker was away or cut off in this period." : "No worker was a member in this period." })
  note(name, told)
  legend("lanes", Object.entries(WORDS).filter(([kind]) => bars.some(one => one.kind === kind)).map(([kind, word]) => [word, STATES[kind]]))
}
// Return a bar for each member of a run, and one for each period in which its slot was empty after a failure.
function memberships(run) {
  const end_s = endOf(run), stays = [], open = new Map(), newest = new Map()
  const lost = new Map(history().incidents.filter(one => one.run === run.number && LOSSES.has(one.kind)).flatMap(({ workers, at }) => workers.map(who => [who, at])))
  for (const { at_s, members, cause } of views().filter(({ at_s }) => runAt(at_s) === run)) {
    const present = new Set(members)
    for (const [who, stay] of open) if (!present.has(who)) { stay.to = at_s; stay.hasFailed = cause !== "leave"; open.delete(who) }
    for (const who of members) if (!open.has(who)) {
      const stay = { who, from: at_s, to: end_s, replaced: end_s }
      if (newest.has(place(who))) newest.get(place(who)).replaced = at_s
      stays.push(stay); open.set(who, stay); newest.set(place(who), stay)
    }
  }
  return stays.flatMap(({ who, from, to, replaced, hasFailed }) => {
    const left = Math.max(from, Math.min(to, lost.get(who) ?? to)) // without survivors or a leader, no view follows a death
    return [bar(place(who), "member", from, left, { who }), ...hasFailed || lost.has(who) ? [bar(place(who), "gone", left, replaced)] : []]
  })
}
// Return the bars that cover a member's while it did not train, or while nothing was known about it.
function interruptions(stays) {
  const { progress } = state.job, silent = silentSince()
  const pauses = state.events.filter(({ name }) => PAUSE_ENDS.has(name)).map(({ at_s, attributes }) => ["paused", at_s - attributes["orch.took_s"], at_s])
  if (progress?.state === "stalled") pauses.push(["paused", now() - progress.idle_s, now()])
  return stays.filter(({ kind }) => kind === "member").flatMap(({ row, who, from, to }) =>
    [...pauses, ...silent.has(who) ? [["unknown", silent.get(who), now()]] : []].map(([kind, since, until]) => bar(row, kind, Math.max(from, since), Math.min(to, until), { who })))
}
const partitions = () => networkPartitions().flatMap(({ ends, since_s, healed_s }) => // a thin bar at both ends
  ends.map(row => bar(row, "cut", since_s, Math.min(healed_s ?? Infinity, endOf(runAt(since_s))), { who: ends.join(" and "), tall: 0.26 })))

// Choose the workers' rows. In a large job, only the slots that were away or cut off have one.
function chosen(stays, cuts) {
  const all = new Set(stays.map(({ row }) => row).sort(natural))
  const troubled = [...stays, ...cuts].filter(({ row, kind }) => kind !== "member" && all.has(row)).sort((a, b) => b.from - a.from).map(({ row }) => row)
  const workers = [...new Set([...troubled, ...isLarge() ? [] : all])].slice(0, LANES_LIMIT).sort(natural)
  return { workers, told: workers.length < all.size ? `${workers.length} of ${all.size} workers; ${isLarge() ? "only" : "first"} those that were away or cut off` : "" }
}
// Silence is weak evidence: a busy process exports nothing. So a coordinator is away only after an incident.
function coordinators(run) {
  const end_s = endOf(run), period = [run.started_at, end_s], losses = history().incidents.filter(({ kind }) => LOSSES.has(kind))
  const lostAt = (id, from, to) => losses.find(({ coordinators, at }) => from <= at && at < to && coordinators.includes(id))?.at
  const leaders = presence("orch.worker.heartbeat.age", period, (_, from, to) => to - from <= Math.max(GAP_S, state.window_s / 150))
  const missing = new Set(isOver() || run.ended_at ? [] : state.job.coordinators?.filter(({ role }) => role === "unreachable").map(({ id }) => id))
  return [...presence("orch.raft.term", period, (id, from, to) => !lostAt(id, from, to))].flatMap(([id, present]) => {
    const extended = (to, silence_s) => to > end_s - silence_s && !missing.has(id) ? end_s : to
    const followed = present.flatMap(([from, to], i) => {
      const next = present[i + 1]?.[0], back = next ?? end_s, lost = lostAt(id, to, back) ?? back, upto = lost < back ? to : extended(to, LOST_S)
      return [bar(id, "follower", from, upto), bar(id, lost - upto < GAP_S ? "follower" : "unknown", upto, lost), bar(id, "gone", lost, back)]
    })
    const led = united(leaders.get(id) ?? [], (from, to) => termAt(id, from) === termAt(id, to)) // a term has one leader
    return [...followed, ...led.map(([from, to]) => bar(id, "leader", from, extended(to, GAP_S), { word: `term ${termAt(id, (from + to) / 2)}` }))]
  })
}
// Return, per coordinator, the periods [[start, end], ...] in which a metric has points. `isOne` joins two points.
function presence(metric, [from_s, to_s], isOne) {
  const found = new Map()
  for (const { labels, times } of lines(metric)) {
    if (!replica(labels)) continue
    const runs = found.get(replica(labels)) ?? found.set(replica(labels), []).get(replica(labels))
    let last = null
    for (const at of times) {
      if (at < from_s || at > to_s) continue
      if (last && isOne(replica(labels), last[1], at)) last[1] = at
      else runs.push(last = [at, at])
    }
  }
  return new Map([...found].map(([name, runs]) => [name, united(runs.sort((a, b) => a[0] - b[0]), (from, to) => isOne(name, from, to))]))
}
function united(runs, isOne) {
  const found = []
  for (const [from, to] of runs) {
    const last = found.at(-1)
    if (last && isOne(last[1], from)) last[1] = Math.max(last[1], to)
    else found.push([from, to])
  }
  return found
}
const replica = labels => labels.orch_process || labels.instance

function termAt(id, at_s) {
  for (const { labels, times, values } of lines("orch.raft.term")) {
    const last = replica(labels) === id ? times.findLastIndex(at => at <= at_s) : -1
    if (last >= 0) return values[last]
  }
  return "?"
}

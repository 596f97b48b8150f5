// The membership timeline: a row per slot and coordinator that shows presence, leadership and network partitions. It
// uses views as well as metrics, because a slot is often empty for too short a time to show as a gap in metrics.
import { installed, isLarge, isOver, lines, place, state, now } from "./feed.js"
import { drawBars, legend, note } from "./draw.js"
import { STATES } from "./colors.js"
import { esc, lasted } from "./text.js"
import { natural } from "./crowd.js"

const MEMBERSHIP = "orch.view.number" // a member sends it with every export, however long its steps take
const GAP_S = 3.5 // three missed exports count as a gap
const CALM_GAP_S = 4.5 // for coordinators, which export at least every three seconds
const LOST_S = 15 // a live process on a busy host may be silent this long
const LANES_LIMIT = 16 // worker rows; those that were absent or cut off take priority

// Return, per name, the periods [[start, end], ...] in which its series have closely spaced points. Silence is weak
// evidence: a busy process exports nothing, and a restarted one is back quickly. So if `births` has a name's restart
// intervals, only those split its periods.
function presence(metric, nameOf, from_s, silence_s = GAP_S, births = new Map()) {
  const found = new Map(), gap_s = Math.max(silence_s, state.window_s / 150)
  const isOne = (name, from, to) => births.has(name) ? !births.get(name).some(([before, after]) => from < after && to > before) : to - from <= gap_s
  for (const { labels, times } of lines(metric)) {
    if (!nameOf(labels)) continue
    const runs = found.get(nameOf(labels)) ?? found.set(nameOf(labels), []).get(nameOf(labels))
    let last = null
    for (const at of times) {
      if (at < from_s) continue
      if (last && isOne(nameOf(labels), last[1], at)) last[1] = at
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
function starts(nameOf) { // name -> [[before, after], ...]: one process's last point and its successor's first
  const found = new Map()
  for (const { labels, times, values } of lines("process.uptime")) {
    const falls = times.flatMap((at, i) => i && values[i] < values[i - 1] ? [[times[i - 1], at]] : [])
    if (nameOf(labels)) found.set(nameOf(labels), [...found.get(nameOf(labels)) ?? [], ...falls])
  }
  return found
}
const replica = labels => labels.orch_process || labels.instance

export function drawLanes(name) {
  const end_s = now(), start_s = Math.max(end_s - state.window_s, begin()), bars = [], cuts = cutsOf(start_s, end_s)
  const places = presence(MEMBERSHIP, labels => place(labels.orch_worker), start_s)
  const replicas = presence("orch.raft.term", replica, start_s, CALM_GAP_S, starts(replica)), leaders = presence("orch.worker.heartbeat.age", replica, start_s, isLarge() ? CALM_GAP_S : GAP_S)
  const away = isLarge() ? deaths(end_s).filter(([, , to]) => to > start_s) : absences(end_s)
  const { workers, told } = isLarge() ? troubled(away, cuts) : chosen(places, cuts, end_s), coordinators = [...replicas.keys()].sort(natural), rows = [...workers, ...coordinators]
  const members = installed().at(-1)?.members.map(place)
  for (const worker of workers) {
    if (isLarge()) { lane(bars, worker, [[start_s, end_s]], end_s, STATES.member, "member"); continue }
    const runs = places.get(worker) // views decide who was absent, because a busy member may be silent
    lane(bars, worker, members ? [[runs[0][0], members.includes(worker) ? end_s : runs.at(-1)[1]]] : runs, end_s, STATES.member, "member")
  }
  for (const [row, from, to] of away) if (workers.includes(row) && to > start_s) bars.push(
    { row, start: Math.max(from, start_s) * 1000, end: to * 1000, color: STATES.gone, label: `${row}: away for ${lasted(to - from)}` })
  for (const id of coordinators) {
    lane(bars, id, replicas.get(id), end_s, STATES.follower, "follower", LOST_S)
    for (const [from, to] of united(leaders.get(id) ?? [], (from, to) => termAt(id, from) === termAt(id, to))) { // a term has one leader
      const term = termAt(id, (from + to) / 2), upto = to > end_s - (isLarge() ? CALM_GAP_S : GAP_S) ? end_s : to
      bars.push({ row: id, start: from * 1000, end: upto * 1000, color: STATES.leader, label: `${id} led, term ${term}`, word: `term ${term}` })
    }
  }
  bars.push(...cuts.filter(({ row }) => rows.includes(row)))
  drawBars(name, rows, bars, { start: start_s * 1000, end: end_s * 1000, absent: "No worker has reported yet." })
  note(name, told)
  legend("lanes", [["worker", STATES.member], ["away", STATES.gone], ["cut off", STATES.cut], ["follower", STATES.follower], ["leader", STATES.leader]])
}
function cutsOf(start_s, end_s) { // a thin bar at both ends of a partition
  const shown = state.reach.partitions.filter(({ since_s, healed_s }) => since_s <= end_s && (healed_s === null ? !isOver() : healed_s >= start_s))
  return shown.flatMap(({ ends, since_s, healed_s, took_s }) => ends.map(row => ({
    row, start: Math.max(since_s, start_s) * 1000, end: (healed_s ?? end_s) * 1000, color: STATES.cut, tall: 0.26,
    label: esc(`${ends.join(" and ")}: ${healed_s === null ? "still cut off" : `cut off for ${lasted(took_s)}`}`),
  })))
}
function chosen(present, cuts, end_s) {
  const all = [...present.keys()].sort(natural)
  if (all.length <= LANES_LIMIT) return { workers: all, told: "" }
  const trouble = worker => present.get(worker).length - 1 + cuts.filter(({ row }) => row === worker).length + ((present.get(worker).at(-1)?.[1] ?? 0) < end_s - GAP_S)
  const workers = [...all].sort((a, b) => trouble(b) - trouble(a) || natural(a, b)).slice(0, LANES_LIMIT).sort(natural)
  return { workers, told: `${LANES_LIMIT} of ${all.length} workers; those that were away or cut off come first` }
}
// In a large job, only the slots that were away or cut off have a row, the most recent first.
function troubled(away, cuts) {
  const all = [...new Set([...away, ...cuts.map(({ row }) => [row])].map(([row]) => row))].filter(row => /^[ws]\d+$/.test(row))
  const told = !all.length ? "no worker has died or been cut off" : `${all.length > LANES_LIMIT ? `${LANES_LIMIT} of ` : ""}the ${all.length} that died or were cut off`
  return { workers: all.slice(0, LANES_LIMIT).sort(natural), told }
}
function deaths(end_s) { // [slot, from, to] from each death to the next view that names a successor, newest first
  const views = state.events.filter(({ name }) => name === "orch.view")
  return state.events.filter(({ name, attributes }) => name === "orch.died" && /^[ws]\d+\.\d+$/.test(attributes?.["orch.worker"])).map(({ at_s, attributes }) => {
    const [slot, life] = attributes["orch.worker"].split("."), joins = new RegExp(`\\b${slot}\\.(?!${life}\\b)\\d+ joins`)
    return [slot, at_s, views.findLast(view => view.at_s >= at_s && (joins.test(view.text) || view.text.endsWith("(all workers had died)")))?.at_s ?? end_s]
  })
}
function lane(bars, row, present, end_s, color, word, silence_s = GAP_S) {
  present.forEach(([from, to], i) => {
    const next = present[i + 1]?.[0], upto = !next && to > end_s - silence_s ? end_s : to
    bars.push({ row, start: from * 1000, end: upto * 1000, color, label: `${row}: ${word}` })
    if (upto < end_s) bars.push({ row, start: upto * 1000, end: (next ?? end_s) * 1000, color: STATES.gone, label: `${row}: away` })
  })
}
function absences(end_s) { // [slot, from, to] for each period in which a slot was missing from the view
  const found = [], since = new Map()
  let before = []
  for (const { at_s, members } of installed()) {
    const present = members.map(place)
    before.filter(name => !present.includes(name)).forEach(name => since.set(name, at_s))
    present.filter(name => since.has(name)).forEach(name => { found.push([name, since.get(name), at_s]); since.delete(name) })
    before = present
  }
  return [...found, ...[...since].map(([name, from]) => [name, from, end_s])]
}
function termAt(id, at_s) {
  for (const { labels, times, values } of lines("orch.raft.term")) {
    const last = replica(labels) === id ? times.findLastIndex(at => at <= at_s) : -1
    if (last >= 0) return values[last]
  }
  return "?"
}
function begin() {
  let first = Infinity
  for (const name of [MEMBERSHIP, "orch.raft.term"]) for (const { times } of lines(name)) if (times.length) first = Math.min(first, times[0])
  return Number.isFinite(first) ? first : 0
}

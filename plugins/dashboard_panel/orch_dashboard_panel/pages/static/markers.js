// Markers on time charts: lines for incidents, resumes, elections and joins, and triangles for checkpoints.
import { state } from "./feed.js"
import { LOSSES, history, kindOf, runAt, views } from "./history.js"
import { count, named } from "./text.js"

const EVENTS = { "orch.leader": ["--leader", "new leader"], "orch.scale": ["--info", "scaled"], "orch.drain": ["--info", "drained"] }

export function flags() { // labels with a lower rank are placed first
  const { incidents, runs } = history()
  return [
    ...incidents.map(one => ({ at_s: one.at, hue: kindOf(one).hue, label: labelOf(one), rank: 0 })),
    ...runs.slice(1).map(({ started_at }) => ({ at_s: started_at, hue: "--info", label: "resumed", rank: 1 })),
    ...state.events.filter(({ name }) => name in EVENTS).map(({ name, at_s }) => ({ at_s, hue: EVENTS[name][0], label: EVENTS[name][1], rank: 2 })),
    ...views().flatMap(({ at_s, members }, i, all) => {
      const before = new Set(all[i - 1]?.members), fresh = i && runAt(at_s) === runAt(all[i - 1].at_s) ? members.filter(name => !before.has(name)) : []
      return fresh.length ? [{ at_s, hue: "--ok", label: `${named(fresh, 2)} joined`, rank: 3 }] : []
    }),
  ]
}
function labelOf(incident) {
  const { kind, hosts, workers, coordinators } = incident
  return LOSSES.has(kind) ? `${named(kind === "host-lost" ? hosts : [...workers, ...coordinators], 2)} lost` : kindOf(incident).word
}
export const checkpoints = () => history().checkpoints.map(({ at, step }) => ({ at_s: at, label: `checkpoint of step ${count(step)}` }))

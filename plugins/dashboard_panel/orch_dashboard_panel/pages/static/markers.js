// Event markers on time charts: lines for deaths, joins, elections and partitions, and triangles for checkpoints.
import { installed, isLarge, state } from "./feed.js"

const KINDS = { // most severe first, which is the order in which labels are placed
  "orch.lost": ["--bad", () => "steps lost"],
  "orch.leader": ["--leader", event => word(event.text, /term \d+/) ?? "new leader"],
  "orch.died": ["--bad", event => `${event.attributes?.["orch.worker"] ?? "a worker"} died`],
  "orch.partition": ["--warn", () => "partition"],
  "orch.healed": ["--ok", () => "healed"],
  "orch.scale": ["--info", () => "scaled"],
  "orch.drain": ["--info", () => "drained"],
}
const RANKS = Object.keys(KINDS), CHECKPOINT = "orch.checkpoint"
const word = (text, form) => form.exec(text ?? "")?.[0]

export function flags() {
  const found = together(state.events.filter(({ name }) => name in KINDS)).map(([event, many]) => {
    const [hue, labelOf] = KINDS[event.name]
    return { at_s: event.at_s, hue, label: many > 1 && event.name === "orch.died" ? `${many} died` : labelOf(event), rank: RANKS.indexOf(event.name) }
  })
  installed().forEach(({ at_s, members }, i, views) => { // members that were not in the previous view have joined
    const before = new Set(views[i - 1]?.members), fresh = i ? members.filter(name => !before.has(name)) : []
    if (fresh.length) found.push({ at_s, hue: "--ok", rank: RANKS.length, label: fresh.length > 2 ? `${fresh.length} joined` : `${fresh.join(", ")} joined` })
  })
  return found
}
// Return [event, count] pairs. In a large job, events of one kind within a moment count as one, as when a host is lost.
const MOMENT_S = 2
function together(events) {
  const found = []
  for (const event of events) {
    const near = isLarge() && found.find(([other]) => other.name === event.name && Math.abs(other.at_s - event.at_s) < MOMENT_S)
    near ? near[1]++ : found.push([event, 1])
  }
  return found
}
export const checkpoints = () => state.events.filter(({ name }) => name === CHECKPOINT).map(({ at_s, text }) => ({ at_s, label: text }))

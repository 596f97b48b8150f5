// Event markers on time charts: lines for deaths, joins, elections and partitions, and triangles for checkpoints.
import { installed, state } from "./feed.js"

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
  const found = state.events.filter(({ name }) => name in KINDS).map(event => {
    const [hue, labelOf] = KINDS[event.name]
    return { at_s: event.at_s, hue, label: labelOf(event), rank: RANKS.indexOf(event.name) }
  })
  installed().forEach(({ at_s, members }, i, views) => { // members that were not in the previous view have joined
    const fresh = i ? members.filter(name => !views[i - 1].members.includes(name)) : []
    if (fresh.length) found.push({ at_s, hue: "--ok", rank: RANKS.length, label: fresh.length > 2 ? `${fresh.length} joined` : `${fresh.join(", ")} joined` })
  })
  return found
}
export const checkpoints = () => state.events.filter(({ name }) => name === CHECKPOINT).map(({ at_s, text }) => ({ at_s, label: text }))

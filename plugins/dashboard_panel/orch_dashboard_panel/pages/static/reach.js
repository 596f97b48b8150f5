// The connectivity matrix, with a cell per direction, and the list of current and past network partitions.
import { isOver, now, state } from "./feed.js"
import { clock, esc, fill, lasted, none, table, tag } from "./text.js"
import { networkPartitions } from "./history.js"
import { natural } from "./crowd.js"

const NODES_LIMIT = 16
const SIGNS = { ok: ["✓", "receives from"], cut: ["✕", "receives nothing from"], unknown: ["?", "unknown"] }
const put = (id, html) => fill(document.getElementById(id), html)

export function drawReach() {
  const { cut, unknown } = state.reach, nodes = isOver() ? [] : state.reach.nodes, partitions = networkPartitions()
  put("reach", nodes.length ? matrix(nodes, cut, unknown) : none(isOver() ? "The job is over: its processes have ended." : "Unknown, because no leader answers."))
  put("reach-told", nodes.length ? verdict(cut, partitions) : "")
  put("partitions", partitions.length ? table(["", "between", "since", "lasted", "what was seen"], partitions.map(row))
    : none("No network partition has been recorded."))
}
function verdict(cut, partitions) {
  const open = partitions.filter(({ healed_s }) => healed_s === null).length
  if (state.job.stale) return "unknown, because no leader answers"
  if (cut.length) return `${cut.length} direction${cut.length > 1 ? "s" : ""} broken`
  return open && !isOver() ? `${open} partition${open > 1 ? "s" : ""}, see the list` : "no connection is known to be broken"
}
function matrix(nodes, cut, unknown) {
  const pair = (hearer, heard) => `${hearer} ${heard}`
  const why = new Map(cut.map(({ hearer, heard, why }) => [pair(hearer, heard), why])), open = new Set(unknown.map(([hearer, heard]) => pair(hearer, heard)))
  const shown = choose(nodes, cut), more = nodes.length - shown.length + (state.reach.left_out ?? 0), { leader } = state.reach
  const cell = (hearer, heard) => {
    if (hearer === heard) return `<td class="self"></td>`
    const kind = why.has(pair(hearer, heard)) ? "cut" : open.has(pair(hearer, heard)) ? "unknown" : "ok", [sign, word] = SIGNS[kind]
    return `<td class="${kind}" title="${esc(`${hearer} ${kind === "unknown" ? "and" : word} ${heard}: ${why.get(pair(hearer, heard)) ?? (kind === "unknown" ? "nobody has reported whether they can reach each other" : "no problem was reported")}`)}">${sign}</td>`
  }
  const named = node => `${esc(node)}${node === leader ? `<span class="state" style="--hue:var(--leader)"> leads</span>` : ""}`
  const head = `<tr><th></th>${shown.map(node => `<th scope="col">${esc(node)}</th>`).join("")}</tr>`
  const rows = shown.map(hearer => `<tr><th scope="row">${named(hearer)}</th>${shown.map(heard => cell(hearer, heard)).join("")}</tr>`)
  const legend = Object.entries(SIGNS).map(([kind, [sign, word]]) => `<span><i class="${kind}">${sign}</i>${word}</span>`).join("")
  return `<table class="reach">${head}${rows.join("")}</table><div class="legend signs">${legend}</div>
    ${more ? `<p class="none">and ${more} more worker${more > 1 ? "s" : ""}, ${state.reach.left_out ? "with fewer signs of broken connections or none" : "without a broken connection"}</p>` : ""}`
}
function choose(nodes, cut) { // if not all nodes fit, prefer those with the most broken links
  if (nodes.length <= NODES_LIMIT) return nodes
  const worth = new Map(nodes.map(node => [node, 0]))
  for (const { hearer, heard } of cut) for (const node of [hearer, heard]) worth.set(node, (worth.get(node) ?? 0) + 1)
  const [leader, ...workers] = nodes
  const kept = new Set(workers.sort((a, b) => worth.get(b) - worth.get(a) || natural(a, b)).slice(0, NODES_LIMIT - 1))
  return [leader, ...nodes.filter(node => kept.has(node))]
}
function row({ ends, text, since_s, healed_s, took_s }) {
  const open = isOver() ? tag("not healed", "var(--dim)") : tag("ongoing", "var(--warn)")
  return `<tr><td>${healed_s === null ? open : tag("healed", "var(--ok)")}</td><td><b>${esc(ends.join(" and "))}</b></td><td class="number">${clock(since_s)}</td>
    <td class="number">${healed_s === null ? (isOver() ? "–" : `${Math.floor(Math.max(0, now() - since_s))} s so far`) : lasted(took_s)}</td><td class="dim">${esc(text)}</td></tr>`
}

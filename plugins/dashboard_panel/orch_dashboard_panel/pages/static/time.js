// The bar that divides the time of all the job's runs into training and everything else.
import { history } from "./history.js"
import { fillAll, lasted, none, percent, plural } from "./text.js"

const PARTS = [ // field, label, color, explanation
  ["training_s", "training", "#24b58f", "steps whose results were kept, and evaluations"],
  ["recomputed_s", "recomputed steps", "#e0b341", "an estimate: the lost steps' share of all steps"],
  ["recovery_s", "recovery", "#f4516c", "pauses after failures"],
  ["waiting_s", "waiting", "#ef7d57", "for a slow worker, a host or a leader"],
  ["startup_s", "startup", "#4f9cf9", "from the start of a run to its first step"],
  ["queue_s", "queue", "#a974f5", "waiting for the scheduler to provide hosts"],
]
export const running_s = () => PARTS.reduce((sum, [field]) => sum + (history().time[field] ?? 0), 0)

export function drawTime() {
  const { time, counts } = history(), whole_s = running_s()
  if (!whole_s) return fillAll(".time", none("Nothing is known about the job's time yet."))
  const amount = seconds => seconds ? `<b>${lasted(seconds)}</b> ${percent(seconds / whole_s)}%` : seconds === 0 ? "<b>0</b>" : "<b>unknown</b>"
  fillAll(".time-total", `${lasted(whole_s)} in ${plural(counts.runs, "run")}${time.between_runs_s ? `, and ${lasted(time.between_runs_s)} between them` : ""}${time.unknown_s ? `; nothing is known about the last ${lasted(time.unknown_s)}` : ""}`)
  fillAll(".time", `<div class="share">${PARTS.filter(([field]) => time[field]).map(([field, label, color]) => `<i style="--c:${color};flex:${percent(time[field] / whole_s)}" title="${label}"></i>`).join("")}</div>
    <div class="facts">${PARTS.map(([field, label, color, meaning]) => `<span title="${meaning}"><span class="key" style="--c:${color}"></span>${label} ${amount(time[field])}</span>`).join("")}</div>`)
}

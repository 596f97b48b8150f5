// Buttons for `orch drain` and `orch scale`. Each asks for confirmation and needs a token.
import { ask, isLarge, isOver, post, state } from "./feed.js"
import { esc, fill } from "./text.js"
import { natural } from "./crowd.js"
import { chosenHost } from "./hosts.js"

const byId = id => document.getElementById(id)
const drain = (worker, replace, question) => confirm(question) && ask(`workers/${worker}/drain`, post({ replace }))

// Each returns the server's response, or false if the user cancels.
export const ORDERS = {
  drain: () => { const worker = byId("drained").value; return drain(worker, false, `Remove ${worker} from the job? The job then has one worker less; the others continue.`) },
  replace: () => { const worker = byId("drained").value; return drain(worker, true, `Replace ${worker} by a new worker? The others continue.`) },
  scale: () => {
    const place = byId("scaled"), workers = place.valueAsNumber
    if (!place.reportValidity()) return false
    return confirm(`Change the number of workers to ${workers}? Training continues meanwhile.`) && ask("scale", post({ workers }))
  },
}
// The controls are outside the worker table, which is redrawn at every step and would replace a button under the mouse.
export function drawOrders() {
  const { job } = state, members = (job.workers ?? []).filter(worker => worker.state === "member" && (!isLarge() || worker.host === chosenHost())).map(({ id }) => id).sort(natural)
  byId("orders").hidden = isOver() || !(job.workers ?? []).some(worker => worker.state === "member")
  document.querySelectorAll("#drained, #drained ~ button").forEach(control => { control.disabled = !members.length })
  const chosen = byId("drained").value
  fill(byId("drained"), members.map(id => `<option>${esc(id)}</option>`).join(""))
  if (members.includes(chosen)) byId("drained").value = chosen
  if (!byId("scaled").value && job.wanted) byId("scaled").value = job.wanted
}

// The summary card of a finished job: what happened, how far it got, what is saved, and the command that resumes it.
import { isOver, state } from "./feed.js"
import { count, esc, fill, lasted, moment, percent, table } from "./text.js"

const MANY = 12 // history entries shown; the oldest are hidden first

export function drawEnding() {
  const { end, story = [] } = state.job, card = document.getElementById("ending")
  card.hidden = !(isOver() && end)
  if (card.hidden) return
  fill(card, answers(end) + happened(story))
  const ago = document.getElementById("ended-ago") // updated separately, to keep a text selection in the card
  if (ago) ago.textContent = `${lasted(Math.max(0, Date.now() / 1000 - end.at))} ago`
}
export const how = () => state.job.end?.how ?? state.job.status // "killed" is more specific than "failed"

function answers({ how, why, step, at, checkpoint, command }) {
  const part = checkpoint?.planned ? ` of ${count(checkpoint.planned)} (${percent(step / checkpoint.planned)} %)` : ""
  const rows = [
    ["What happened", `<b>${esc(how)}</b>${why ? `: ${esc(why)}` : ""}`],
    ["When", `${moment(at)} UTC, <span id="ended-ago"></span>`],
    ["How far", Number.isFinite(step) ? `step ${count(step)}${part}` : "before the first step"],
  ]
  if (command) rows.push(
    ["What is saved", checkpoint ? `step ${count(checkpoint.step)}${checkpoint.earlier ? ", by an earlier run" : ""}` : "nothing"],
    [checkpoint ? "To continue" : "To begin anew", `<code class="typed">${esc(command)}</code>${navigator.clipboard ? ` <button class="small" data-act="copy" data-text="${esc(command)}">Copy</button>` : ""}`],
  )
  return `<dl>${rows.map(([name, value]) => `<dt>${name}</dt><dd>${value}</dd>`).join("")}</dl>`
}
function happened(story) {
  if (!story.length) return ""
  const hidden = story.length - MANY, more = hidden > 0 ? [`<tr><td class="number dim">...</td><td class="dim">${hidden} earlier ones: orch history</td></tr>`] : []
  const rows = story.slice(-MANY).map(({ at, text, until }) =>
    `<tr><td class="number dim">${moment(at).slice(5, 16)}</td><td>${esc(text)}${until ? ` <span class="dim">(until ${moment(until).slice(5, 16)})</span>` : ""}</td></tr>`)
  return `<div><h2>History <small>without routine events</small></h2><div class="list">${table(["at", "what"], [...more, ...rows])}</div></div>`
}

// The parts of the Cluster page for a large job: outliers, the table of hosts, and the choice of a host.
import { isOver, state } from "./feed.js"
import { absent, asking } from "./asking.js"
import { bytes, count, esc, fill, lasted, percent, table, tag } from "./text.js"

const HUES = { dead: "var(--bad)", "cut off": "var(--bad)", joining: "var(--info)", leaving: "var(--info)" }
const summary = asking("hosts", 1000), put = (id, html) => fill(document.getElementById(id), html)
const link = host => `<a href="#cluster/${esc(encodeURIComponent(host))}">${esc(host || "no host")}</a>`
const problem = (word, text = word) => tag(text, HUES[word] ?? "var(--warn)")
let chosen = ""

// The tables are redrawn often, which could replace a link between the press and the release of a click.
addEventListener("pointerdown", ({ target, button }) => { if (button === 0 && target.matches?.("#hosts a, #outliers a")) location.hash = target.hash })

export const open = host => { chosen = host }
export const chosenHost = () => chosen || summary().value?.hosts[0]?.name // by default the one with the most urgent problem
export const highest = metric => summary().value?.highest[metric]

export function drawHosts() {
  const { value } = summary(), { outliers = [], hosts = [], states = {}, pass_ms = {} } = value ?? {}
  const over = isOver() ? "The job is over: its workers have ended." : state.job.stale ? "Unknown, because no leader answers." : ""
  const found = outliers.map(one => `<tr><td>${problem(one.problem)}</td><td>${link(one.host)}</td><td><b>${esc(one.slots)}</b></td><td class="dim">${esc(one.detail)}</td></tr>`)
  put("outliers", found.length ? table(["problem", "host", "workers", "detail"], found) : absent(value, over || "No worker is dead, joining, slow or often restarted."))
  put("outliers-told", esc(Object.entries(states).map(([state, many]) => `${count(many)} ${state}`).join(", ")))
  const share = value => Number.isFinite(value) ? `${percent(value)}%` : "–"
  const rows = hosts.map(({ name, slots, members, workers, pass_ms, problems, metrics }) => `<tr${name === chosenHost() ? ` class="chosen"` : ""}><td><b>${link(name)}</b></td>
    <td class="dim">${esc(slots)}</td><td class="number">${members}/${workers}</td><td class="number">${pass_ms ? lasted(pass_ms / 1000) : "–"}</td>
    <td class="number">${share(metrics["system.cpu.utilization"])}</td><td class="number">${share(metrics["system.memory.utilization"])}</td>
    <td class="number">${bytes(metrics["hw.gpu.memory.usage"])}</td><td>${Object.entries(problems).map(([word, many]) => problem(word, `${many} ${word}`)).join(" ")}</td></tr>`)
  put("hosts", rows.length ? table(["host", "slots", "members", "longest pass", "CPU", "memory", "fullest GPU", "problems"], rows) : absent(value, over || "The job has not reported any workers yet."))
  const passes = Object.entries(pass_ms).map(([word, ms]) => `${word} ${lasted(ms / 1000)}`).join(", ")
  put("hosts-told", hosts.length ? esc(`${hosts.length}, problems first${passes && `; pass: ${passes}`}`) : "")
}

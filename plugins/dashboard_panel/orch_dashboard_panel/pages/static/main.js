// Page navigation and the redraw loop, which runs up to twice a second while the tab is visible.
import { load, start, state } from "./feed.js"
import { dress, ready } from "./draw.js"
import { drawHeader } from "./header.js"
import { listenToActs, say } from "./lists.js"
import { listenToTheme } from "./theme.js"
import * as overview from "./overview.js"
import * as cluster from "./cluster.js"
import * as incidents from "./incidents.js"
import * as resources from "./resources.js"
import * as alerts from "./alerts.js"
import * as explore from "./explore.js"

const PAGES = { overview, cluster, incidents, resources, alerts, explore }
const DRAW_MS = 500, SHARE = 0.2 // fraction of a core; slow drawing lowers the redraw rate
const FONTS = ["400 13px Inter", "600 13px Inter", "500 13px 'JetBrains Mono'"]
let shown = "overview", isPaused = false, isReady = false, failed = ""

function show() {
  const [name, given] = location.hash.slice(1).split("/")
  shown = name in PAGES ? name : "overview"
  document.querySelectorAll(".page").forEach(page => page.classList.toggle("here", page.id === `page-${shown}`))
  document.querySelectorAll("nav a").forEach(link => {
    const isHere = link.hash === `#${shown}`
    link.classList.toggle("here", isHere); isHere ? link.setAttribute("aria-current", "page") : link.removeAttribute("aria-current")
  })
  PAGES[shown].open?.(given ? decodeURIComponent(given) : "")
  dispatchEvent(new Event("resize"))
  draw()
}
function draw() {
  try { drawHeader(); PAGES[shown].draw() }
  catch (error) { if (failed !== error.message) { failed = error.message; console.error(error) } } // drawing continues with the next frame
}
async function goOn() {
  const began_ms = performance.now()
  if (!isPaused && !document.hidden) { draw(); await painted() }
  setTimeout(goOn, Math.max(DRAW_MS, (performance.now() - began_ms) / SHARE))
}
const painted = () => new Promise(done => requestAnimationFrame(() => setTimeout(done)))
listenToTheme(() => { if (isReady) { dress(); draw() } })
document.getElementById("pause").onclick = event => {
  isPaused = !isPaused
  event.target.textContent = isPaused ? "Resume" : "Pause"
  event.target.setAttribute("aria-pressed", String(isPaused))
}
document.getElementById("window").onchange = async ({ target: { value } }) => {
  state.isWhole = value === "all"
  if (!state.isWhole) state.window_s = Number(value)
  await load(); draw()
}
addEventListener("hashchange", show)
addEventListener("answered", draw)
listenToActs()
const filled = start().catch(error => say(`The dashboard does not answer: ${error.message}`)) // while Bokeh draws
await Promise.all([ready(), ...FONTS.map(font => document.fonts.load(font))]) // charts do not wait for fonts, so we do
isReady = true
dress()
show()
await filled
draw()
setTimeout(goOn, DRAW_MS)
document.documentElement.dataset.ready = "yes"

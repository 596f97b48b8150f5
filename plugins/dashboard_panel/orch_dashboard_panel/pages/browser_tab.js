// The browser's side of browser_tab.py: navigation, the theme, actions, and the state of the connection.
const COLORS = ["dim", "card", "ok", "warn", "bad", "info", "leader"]
const FONTS = ["400 13px Inter", "700 10px Inter"]
const DRAG_PX = 6 // a shorter movement is a click
const REST = 2 // times the duration of painting, before the next update is accepted
const ASK_MS = 4000, SILENT_MS = 15000, RETRY_MS = 2000, NOTICE_MS = 6000, LATEST_SCRIPTS_MS = 5000
const root = document.documentElement, byId = id => document.getElementById(id)

export function render({ model }) {
  if (root.dataset.page) return // Panel has rendered the component again
  for (const font of FONTS) document.fonts.load(font)
  model.zone_name = Intl.DateTimeFormat().resolvedOptions().timeZone ?? ""
  model.zone_offset_min = -new Date().getTimezoneOffset()
  followTheme(model)
  followRoute(model)
  followZoom(model)
  zoomWaterfall()
  acknowledgeUpdates(model)
  askForMissingUpdates(model)
  watchConnection(model)
  setTimeout(loadLaterScripts, LATEST_SCRIPTS_MS, model) // a hidden tab paints nothing
  model.on("title", () => { document.title = model.title })
  model.on("msg:custom", ({ route, sentence }) => route ? location.assign(`#${route}`) : notify(sentence))
  addEventListener("orch-action", ({ detail: { action, value, questions } }) => {
    const fill = (_, part) => part === "{}" ? value : typeof part === "string" ? part.replaceAll("{}", value) : part
    const asked = JSON.parse(questions, fill)
    if (confirm(asked[value] ?? asked[""])) act(JSON.parse(action, fill))
  })
  document.addEventListener("click", onClick)
  // An update could replace a link of a table between the press and the release of the button.
  document.addEventListener("pointerdown", event => {
    if (event.button === 0 && event.pointerType === "mouse") closest(event, "a.host, a.tile, a.replay, a.choice")?.click()
  })
}

function followTheme(model) {
  function report() {
    byId("theme").textContent = root.dataset.theme === "dark" ? "Light" : "Dark"
    const style = getComputedStyle(root)
    model.colors = Object.fromEntries(COLORS.map(name => [name, style.getPropertyValue(`--${name}`).trim()]))
  }
  report()
  addEventListener("orch-theme", report) // see static/theme.js
}

function followRoute(model) {
  const first = location.pathname.endsWith("/runs") ? "runs" : "overview"
  const route = () => byId(`page-${location.hash.slice(1).split("/")[0]}`) ? location.hash.slice(1) : first
  function show() {
    const name = root.dataset.page = route().split("/")[0]
    for (const page of document.querySelectorAll(".page")) page.hidden = page.id !== `page-${name}`
    for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.hash === `#${name}` ? "page" : null
    model.route = route()
    if (name !== "overview") loadLaterScripts(model)
  }
  history.pushState = history.replaceState // Panel would add an entry for every click on the Runs page
  addEventListener("hashchange", show)
  show()
}

// A chart reports the times that the viewer has dragged over, or none after a double click.
function followZoom(model) {
  addEventListener("orch-zoom", ({ detail }) => { model.zoom = detail })
  byId("unzoom").addEventListener("click", () => { model.zoom = [] })
  model.on("zoom", () => { byId("unzoom").hidden = model.zoom.length === 0 })
}

// A drag over the waterfall of a trace puts the chosen period into the page's address.
function zoomWaterfall() {
  let pressed
  document.addEventListener("pointerdown", event => {
    const track = closest(event, ".waterfall .track")
    pressed = track && { x: event.clientX, box: track.getBoundingClientRect(), ...closest(event, ".waterfall").dataset }
  })
  document.addEventListener("dragstart", event => { if (pressed) event.preventDefault() }) // each row is a link
  document.addEventListener("click", event => {
    const drag = pressed
    pressed = undefined
    if (!drag || Math.abs(event.clientX - drag.x) < DRAG_PX) return
    event.preventDefault()
    event.stopPropagation()
    const time = x => Number(drag.from) + (drag.to - drag.from) * Math.min(1, Math.max(0, (x - drag.box.left) / drag.box.width))
    location.hash = [drag.zoom, ...[drag.x, event.clientX].sort((a, b) => a - b).map(x => time(x).toFixed(3))].join("/")
  }, { capture: true })
}

// The server waits for this, so a hidden tab costs nothing, and a slow one never falls behind.
function acknowledgeUpdates(model) {
  model.on("sent", () => {
    const began = performance.now(), { sent, is_ready } = model
    requestAnimationFrame(() => setTimeout(() => {
      if (is_ready) {
        root.dataset.ready = "yes"
        loadLaterScripts(model)
      }
      const acknowledge = () => { model.painted = Math.max(sent, model.painted) }
      setTimeout(acknowledge, Math.min(1000, REST * (performance.now() - began)))
    }))
  })
}

// Panel can leave an update in its queue until the next one is sent. The server and the tab would then wait for each other.
function askForMissingUpdates(model) {
  let seen = model.sent
  setInterval(() => {
    if (model.sent === seen && model.painted === seen) model.send_msg("update")
    seen = model.sent
  }, ASK_MS)
}

// Loads the scripts that template.html has postponed, once.
let loading
function loadLaterScripts(model) {
  const load = ({ src }) => new Promise(done => {
    document.head.append(Object.assign(document.createElement("script"), { src, async: false, onload: done, onerror: done }))
  })
  loading ??= Promise.all([...document.querySelectorAll("script[type=later]")].map(load))
    .then(() => { model.has_all_scripts = true })
}

function watchConnection(model) {
  let updated = new Date(), silence
  function markOutdated() {
    byId("updated").textContent = updated.toLocaleString()
    root.dataset.outdated = model.is_over ? "ended" : "running"
    if (!model.is_over) document.title = "Not connected · orch"
  }
  model.on("painted", () => {
    clearTimeout(silence)
    if (model.painted === model.sent) silence = setTimeout(markOutdated, SILENT_MS)
  })
  model.on("sent", () => {
    clearTimeout(silence)
    updated = new Date()
    if (root.dataset.outdated) document.title = model.title
    delete root.dataset.outdated
  })
  globalThis.Bokeh.documents[0].on_event("connection_lost", async () => {
    markOutdated()
    const isSameJob = response => response.headers.get("orch-job") === document.querySelector("header").dataset.job
    do await new Promise(done => setTimeout(done, RETRY_MS))
    while (!await fetch("healthz").then(isSameJob, () => false))
    location.reload()
  })
}

const closest = (event, selector) => event.composedPath().find(element => element.matches?.(selector))

async function onClick(event) {
  const target = closest(event, "[data-route], [data-copy], [data-action]"), { route, copy, action } = target?.dataset ?? {}
  if (route && !event.ctrlKey && !event.metaKey) {
    event.preventDefault()
    location.hash = route
  }
  if (copy) {
    await navigator.clipboard?.writeText(copy)
    notify(navigator.clipboard ? "Copied." : "The browser allows copying only over HTTPS: select the text.")
  }
  if (action && (!target.dataset.question || confirm(target.dataset.question))) {
    target.disabled = true
    await act(JSON.parse(action))
    target.disabled = false
  }
}

// Actions go to the REST API with the viewer's own cookie, never through Panel.
async function act({ path, body, method = "POST" }) {
  try {
    const headers = { "content-type": "application/json" }
    const response = await fetch(`api/v1/${path}`, { method, headers, body: JSON.stringify(body) })
    if (response.status === 401) return notify("Your token has expired. Reload this page to learn how to get a new one.")
    const { said, detail } = await response.json()
    notify(response.ok ? said ?? "Done." : detail)
  } catch (error) {
    notify(`The dashboard does not answer: ${error.message}`)
  }
}

let hiding
function notify(sentence) {
  Object.assign(byId("said"), { textContent: sentence, hidden: false })
  clearTimeout(hiding)
  hiding = setTimeout(() => { byId("said").hidden = true }, NOTICE_MS)
}

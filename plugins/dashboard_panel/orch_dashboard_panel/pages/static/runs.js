// The frame around the Runs page, whose content is a Panel app.
import { listenToTheme } from "./theme.js"

listenToTheme()
history.pushState = history.replaceState // Panel would add an entry to the browser's history for every click
const waiting = setInterval(() => {
  const app = window.Bokeh?.documents[0]
  if (!app?.is_idle) return
  clearInterval(waiting)
  app.on_event("connection_lost", () => { document.getElementById("connection").textContent = "not connected: reload the page" })
  const isHidden = [...app.all_models].find(model => model.tags?.includes("is-hidden"))
  const tellServer = () => isHidden?.setv({ active: document.hidden }) // it does not update a hidden tab
  document.addEventListener("visibilitychange", tellServer)
  tellServer()
  document.documentElement.dataset.ready = "yes"
}, 50)

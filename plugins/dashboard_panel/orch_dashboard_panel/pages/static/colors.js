// The colors of phases, states and lines on all pages. Text colors depend on the theme and are in style.css.
export const PHASES = {
  data: "#e0b341", forward: "#4f9cf9", backward: "#2563c9", sync: "#a974f5", optimizer: "#22b8a5",
  checkpoint: "#7fb650", wait: "#ef7d57", recovery: "#f4516c",
}
export const STEP_PHASES = Object.entries(PHASES).filter(([name]) => name !== "checkpoint" && name !== "recovery") // the phases that step spans report
export const PARTS = { detect: "#ef7d57", agree: "#a974f5", reform: "#4f9cf9", redo: "#22b8a5" }
export const STATES = { member: "#24b58f", gone: "#f4516c", joining: "#5aa9ff", leader: "#a974f5", follower: "#3f5c7a", cut: "#f5a524", paused: "#ef7d57", unknown: "#8494a7" }
export const LINES = ["#4f9cf9", "#2dd4a7", "#a974f5", "#ef7d57", "#e0b341", "#f4516c", "#7fb650", "#22b8c8", "#d27be8", "#9aa7b5"]
export const SEVERITY = { critical: "var(--bad)", error: "var(--bad)", warning: "var(--warn)", info: "var(--info)", debug: "var(--dim)" }
export const hue = name => getComputedStyle(document.documentElement).getPropertyValue(name).trim() // reads a CSS color of the current theme

// Map a ratio to the median onto a fixed color scale from 0.92 to 1.4: teal, amber, red.
export function heat(ratio) {
  const at = Math.min(1, Math.max(0, (ratio - 0.92) / 0.48))
  const stops = [[26, 84, 104], [45, 170, 150], [245, 165, 36], [244, 81, 108]]
  const place = at * (stops.length - 1), low = Math.min(stops.length - 2, Math.floor(place)), part = place - low
  const mixed = stops[low].map((value, i) => Math.round(value + (stops[low + 1][i] - value) * part))
  return `rgb(${mixed.join(",")})`
}

// Formatting of numbers, times and HTML. All text from the job must pass through `esc` before it is used as HTML.
const ESCAPES = { "&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;", "'": "&#39;" }
export const esc = text => String(text ?? "").replace(/[&<>"']/g, sign => ESCAPES[sign])
export const count = value => Number.isFinite(value) ? Math.round(value).toLocaleString("en-US") : "–"
export const clock = at_s => at_s ? new Date(at_s * 1000).toISOString().slice(11, 19) : "–"
export const moment = at_s => new Date(at_s * 1000).toISOString().slice(0, 19).replace("T", " ")
export const short = (value, digits = 3) => Number.isFinite(value) ? String(Number(value.toPrecision(digits))) : "–"
export function bytes(value) {
  if (!Number.isFinite(value)) return "–"
  const power = Math.min(5, Math.max(0, Math.floor(Math.log2(Math.max(1, value)) / 10)))
  return `${short(value / 2 ** (10 * power))} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`
}
export const percent = share => Number.isFinite(share) ? (100 * share).toFixed(1) : "–"

export function duration(seconds) {
  if (!Number.isFinite(seconds)) return ["–", ""]
  if (seconds < 1) return [short(seconds * 1000), "ms"]
  if (seconds < 120) return [short(seconds), "s"]
  if (seconds < 7200) return [short(seconds / 60, 2), "min"]
  return [short(seconds / 3600, 2), "h"]
}
export const lasted = seconds => duration(seconds).join(" ").trim()
export const none = sentence => `<p class="none">${esc(sentence)}</p>`
export const tag = (word, hue) => `<span class="tag" style="--hue:${hue}">${esc(word)}</span>`

export const plural = (many, noun) => `${count(many)} ${noun}${many === 1 ? "" : "s"}`
export const capital = word => word[0].toUpperCase() + word.slice(1)
export const named = (names, limit = 6) => names.slice(0, limit).join(", ") + (names.length > limit ? ` and ${names.length - limit} more` : "")
export const clamped = text => `<span class="clamped" title="${esc(text)}">${esc(text)}</span>`
export const remedy = text => text ? `<span class="remedy">${esc(text)}</span>` : ""
export const figure = (label, value, unit, note, hue = "", drawn = "") =>
  `<div class="figure${drawn ? " drawn" : ""}"${hue ? ` style="--hue:${hue}"` : ""}><label>${label}</label><b>${value}</b><em>${unit}</em><p>${esc(note)}</p>${drawn}</div>`

export function table(heads, rows) {
  return `<table><thead><tr>${heads.map(head => `<th>${esc(head)}</th>`).join("")}</tr></thead><tbody>${rows.join("")}</tbody></table>`
}
export const fillAll = (selector, html) => document.querySelectorAll(selector).forEach(place => fill(place, html))
export function fill(element, html) { // skip unchanged content, to keep the user's selection and scroll position
  if (!element || element.shown === html) return
  const { activeElement: active } = document, focused = element.contains(active) && active
  element.shown = html; element.innerHTML = html
  if (focused) [...element.querySelectorAll(focused.localName)].find(one => one.outerHTML === focused.outerHTML)?.focus({ preventScroll: true })
}

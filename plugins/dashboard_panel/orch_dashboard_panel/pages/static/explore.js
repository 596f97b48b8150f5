// The Explore page: charts any metric or query, and exports it as JSON or CSV.
import { isLarge, range, now, state, unmeasured } from "./feed.js"
import { absent, asking } from "./asking.js"
import { drawLines, legend, missing } from "./draw.js"
import { count, esc, fill, table } from "./text.js"
import { LINES } from "./colors.js"

const LINES_LIMIT = 40, AGAIN_MS = 2000, LARGE_AGAIN_MS = 10000
const catalogue = asking("metrics", 5000)
let query = "", found = [], asked_ms = -Infinity, isAsking = false
const byId = id => document.getElementById(id)

export function open(given) {
  if (given) choose(given)
  byId("query-form").onsubmit = event => { event.preventDefault(); location.hash = `#explore/${encodeURIComponent(byId("query").value.trim())}` }
  byId("catalogue").onclick = event => {
    const row = event.target.closest("[data-metric]")
    if (row) location.hash = `#explore/${encodeURIComponent(row.dataset.metric)}`
  }
}
function choose(text) {
  query = text; found = []; asked_ms = -Infinity
  byId("query").value = text
  // export takes only a selector, so use the first one in the query
  for (const format of ["json", "csv"]) byId(`as-${format}`).href = `api/v1/export?format=${format}&bom=${format === "csv"}&match=${encodeURIComponent(selector(text))}`
}
const selector = text => /[a-zA-Z_:][\w:]*\s*(\{[^}]*\})?(?=\s*(\[|$|\)))/.exec(text)?.[0] ?? text

export function draw() {
  drawCatalogue()
  if (!query) return missing("explore", "Choose a metric below, or type a query.")
  if (!isAsking && performance.now() - asked_ms > (isLarge() ? LARGE_AGAIN_MS : AGAIN_MS)) look()
  const end_s = now(), first_s = Math.min(...found.map(({ times }) => times[0] ?? Infinity))
  const start_s = Math.max(end_s - state.window_s, Number.isFinite(first_s) ? first_s : 0)
  drawLines("explore", found, { start_s, end_s, absent: "There are no values in this period." })
  legend("explore", found.map((line, i) => [line.label, LINES[i % LINES.length]]))
}
async function look() {
  const asked = query
  isAsking = true
  try {
    const { data } = await range(asked)
    if (asked !== query) return // the query has changed meanwhile
    const newest = ({ values }) => Number(values.at(-1)?.[1]) || 0
    if (isLarge()) data.result.sort((a, b) => newest(b) - newest(a))
    found = named(data.result.slice(0, LINES_LIMIT).map(line))
    tell(data.result.length > LINES_LIMIT ? `${data.result.length} series; the ${isLarge() ? "highest" : "first"} ${LINES_LIMIT} are shown` : `${data.result.length} series`)
  } catch (error) { if (asked === query) { found = []; tell(error.message, true) } }
  finally { isAsking = false; asked_ms = asked === query ? performance.now() : -Infinity }
}
const line = ({ metric, values }) => ({ labels: metric, times: values.map(([at]) => at), values: values.map(([, text]) => Number(text.replace("Inf", "Infinity"))) })
function named(found) { // label each line by the shortest label name that tells all lines apart, else by all that differ
  const keys = [...new Set(found.flatMap(({ labels }) => Object.keys(labels)))].filter(key => new Set(found.map(({ labels }) => labels[key])).size > 1)
  const word = key => key.replace("orch_", "")
  const telling = keys.sort((a, b) => word(a).length - word(b).length).find(key => new Set(found.map(({ labels }) => labels[key])).size === found.length)
  const shown = telling ? [telling] : keys
  return found.map(line => ({ ...line, label: shown.map(key => `${word(key)} ${line.labels[key] ?? "–"}`).join(", ") || line.labels.__name__ || "value" }))
}
function tell(sentence, isBad = false) { byId("query-said").textContent = sentence; byId("query-said").classList.toggle("bad", isBad) }
function drawCatalogue() {
  const { value } = catalogue(), known = value?.metrics ?? []
  const name = metric => metric.kind === "histogram" ? `histogram_quantile(0.5, sum by (le) (rate(${metric.prometheus}_bucket[30s])))` : metric.prometheus
  const rows = known.map(metric => `<tr data-metric="${esc(name(metric))}"><td><a href="#explore/${esc(encodeURIComponent(name(metric)))}"><b>${esc(metric.name)}</b></a></td><td>${esc(metric.kind)}</td><td>${esc(metric.unit)}</td><td class="number">${count(metric.series)}</td><td><code>${esc(metric.prometheus)}</code></td><td class="dim">${esc(metric.description)}</td></tr>`)
  fill(byId("catalogue"), rows.length ? table(["metric", "kind", "unit", "series", "in queries", "meaning"], rows) : absent(value, unmeasured("There are no metrics yet.")))
  fill(byId("metrics"), known.map(metric => `<option value="${esc(metric.prometheus)}">`).join(""))
  const isTyping = byId("query").value || document.activeElement === byId("query")
  if (!query && known.length && !isTyping) {
    const loss = known.find(metric => metric.name === "orch.train.loss") ?? known[0]; choose(name(loss)) }
}

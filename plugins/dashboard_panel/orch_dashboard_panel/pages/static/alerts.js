// The Alerts page: rules and their states, the alert history, and silences.
import { isMeasured, isOver, unmeasured } from "./feed.js"
import { absent, asking } from "./asking.js"
import { clock, esc, fill, lasted, none, short, table, tag } from "./text.js"
import { SEVERITY } from "./colors.js"
import { drawAlerts, drawInsights } from "./lists.js"

const rules = asking("alerts/rules"), history = asking("alerts/history", 2000), silences = asking("silences", 2000)
const put = (id, html) => fill(document.getElementById(id), html)

export function draw() {
  drawAlerts(); drawInsights(); drawRules(); drawHistory(); drawSilences()
}
function drawRules() {
  const { value } = rules(), shown = (value?.groups ?? []).flatMap(group => group.rules.filter(rule => rule.kind !== "record"))
  const rows = shown.map(rule => `<tr><td><b>${esc(rule.name)}</b></td><td>${stateOf(rule)}</td><td>${rule.severity ? tag(rule.severity, SEVERITY[rule.severity] ?? "var(--dim)") : ""}</td>
    <td><code>${esc(rule.query)}</code>${rule.error ? `<br><span class="state" style="--hue:var(--bad)">${esc(rule.error)}</span>` : ""}</td>
    <td class="number">${rule.for_s ? lasted(rule.for_s) : "at once"}</td><td class="number">${valuesOf(rule)}</td></tr>`)
  put("rules", rows.length ? table(["rule", "state", "severity", "query", "for", "value"], rows) : none("The rules are being loaded."))
  if (value) put("rules-told", value.error ? esc(value.error) : `${rows.length} rules${isOver() ? ", as they were at the end" : ""}; add your own in ${esc(value.file ?? "alerts.yaml")}`)
}
const STATES = { firing: "var(--bad)", pending: "var(--warn)", inactive: "var(--dim)", "no data": "var(--dim)" }
const stateOf = rule => { const word = rule.error ? "error" : rule.state === "inactive" && !isMeasured() ? "no data" : rule.state; return `<span class="state" style="--hue:${isOver() && !rule.error ? "var(--dim)" : STATES[word] ?? "var(--bad)"}">${esc(word)}</span>` }
const VALUES_LIMIT = 3
function valuesOf({ values }) { // one value per label set for which the rule currently holds
  if (!values.length) return "–"
  return esc(values.slice(0, VALUES_LIMIT).map(({ value }) => short(Number(value))).join(", ")) + (values.length > VALUES_LIMIT ? ` and ${values.length - VALUES_LIMIT} more` : "")
}
function drawHistory() {
  const { value } = history()
  const rows = (value?.history ?? []).map(row => `<tr class="${esc(row.state)}"><td class="number">${clock(row.at_s)}</td>
    <td>${row.state === "resolved" ? tag("resolved", "var(--ok)") : tag("fired", SEVERITY[row.severity] ?? "var(--warn)")}</td><td>${esc(row.summary)}</td></tr>`)
  put("history", rows.length ? table(["at", "", "what"], rows) : absent(value, unmeasured("No alert has fired in this job.", "No alert has fired in this job.")))
}
function drawSilences() {
  const { value } = silences()
  const rows = (value?.silences ?? []).map(silence => `<tr><td><code>${esc(silence.matchers.join(", "))}</code></td><td class="number">until ${clock(silence.ends_s)}</td>
    <td class="dim">${esc(silence.creator)} ${esc(silence.comment)}</td><td><button data-act="unsilence" data-id="${esc(silence.id)}">End</button></td></tr>`)
  put("silences", rows.length ? table(["what", "", "by", ""], rows) : absent(value, "Nothing is silenced."))
}

// The Resources page: CPU, memory, network, disk and GPU usage, per process and per host.
import { isFresh, isLarge, isOver, latest, lines, now, process, state, unmeasured } from "./feed.js"
import { drawLines, legend } from "./draw.js"
import { bytes, esc, fill, percent, table } from "./text.js"
import { drawProcesses, drawSummary } from "./cluster.js"
import { natural } from "./crowd.js"
import { LINES } from "./colors.js"

const host = labels => labels.host_name || labels.instance || "host"
const absent = () => unmeasured("No values have arrived in this period.")

export function draw() {
  const end_s = now(), start_s = end_s - state.window_s
  drawProcesses("memory", "process.memory.usage", process, start_s, end_s, absent())
  drawProcesses("cpu", "process.cpu.utilization", process, start_s, end_s, absent())
  drawProcesses("host_cpu", "system.cpu.utilization", host, start_s, end_s, absent())
  drawProcesses("host_memory", "system.memory.utilization", host, start_s, end_s, absent())
  drawRates("network", "system.network.io", labels => `${host(labels)} ${labels.network_io_direction ?? ""}`, start_s, end_s)
  drawRates("disk", "system.disk.io", labels => `${host(labels)} ${labels.disk_io_direction ?? ""}`, start_s, end_s)
  drawDevices(start_s, end_s)
}
// A host's counters predate the job, so the jump from a series' initial 0 is not a rate.
function drawRates(name, metric, labelOf, start_s, end_s) {
  if (isLarge()) return drawSummary(name, metric, start_s, end_s, absent())
  const shown = lines(metric).map(({ labels, times, values }) => ({
    label: labelOf(labels), times: times.slice(1),
    values: times.slice(1).map((at, i) => values[i + 1] >= values[i] && values[i] > 0 ? (values[i + 1] - values[i]) / (at - times[i]) : NaN),
  }))
  const from = Math.max(start_s, Math.min(...shown.map(({ times }) => times[0] ?? Infinity)))
  drawLines(name, shown, { start_s: Number.isFinite(from) ? from : start_s, end_s, floor: 0, absent: absent() })
  legend(name, shown.map((line, i) => [line.label, LINES[i % LINES.length]]))
}
// The GPU cards appear only once a GPU has been reported.
const device = labels => [labels.hw_name, labels.hw_id].filter(Boolean).join(" ") || labels.orch_process || "0"
function drawDevices(start_s, end_s) {
  const page = document.getElementById("page-resources"), hasDevices = lines("hw.gpu.utilization").length + lines("hw.gpu.memory.usage").length > 0
  if (page.classList.toggle("with-devices", hasDevices) && !wasShown) { wasShown = true; dispatchEvent(new Event("resize")) }
  if (!hasDevices) return
  const hosts = new Set(lines("hw.gpu.utilization").map(({ labels }) => host(labels))), named = labels => (hosts.size > 1 ? `${host(labels)} ` : "") + device(labels)
  drawProcesses("gpu", "hw.gpu.utilization", named, start_s, end_s, "No device has reported how busy it is.")
  drawProcesses("gpu_memory", "hw.gpu.memory.usage", named, start_s, end_s, "No device has reported its memory.")
  if (isLarge()) return // the table of hosts takes the place of that of devices
  const told = metric => new Map(latest(metric).filter(({ at_s }) => isOver() || isFresh(at_s)).map(({ labels, value }) => [`${host(labels)} ${device(labels)}`, { labels, value }]))
  const busy = told("hw.gpu.utilization"), used = told("hw.gpu.memory.usage"), sizes = told("hw.gpu.memory.limit")
  const rows = [...new Map([...used, ...busy])].sort((a, b) => natural(a[0], b[0])).map(([key, { labels }]) => {
    const taken = used.get(key)?.value ?? NaN, size = sizes.get(key)?.value ?? NaN
    return `<tr><td><b>${esc(device(labels))}</b></td><td>${esc(host(labels))}</td><td class="number">${percent(busy.get(key)?.value ?? NaN)}%</td><td class="number">${bytes(taken)} of ${bytes(size)}</td><td class="number">${percent(taken / size)}%</td></tr>`
  })
  fill(document.getElementById("devices"), table(["device", "host", "busy", "memory", "in use"], rows))
}
let wasShown = false

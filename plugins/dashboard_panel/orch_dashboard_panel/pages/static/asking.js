// Polling of REST resources: refetched only while a page draws them, with at most one request in flight for each.
import { ask } from "./feed.js"
import { none } from "./text.js"

export const absent = (value, sentence) => none(value ? sentence : "The dashboard has not answered yet.") // no response yet
export function asking(path, every_ms = 3000) {
  const kept = { value: null, error: "" }
  let due_ms = -Infinity, isAsking = false
  return () => {
    if (!isAsking && performance.now() >= due_ms) {
      isAsking = true
      ask(path).then(value => { kept.value = value; kept.error = "" }, error => { kept.error = error.message })
        .finally(() => {
          const isFirst = due_ms < 0
          isAsking = false; due_ms = performance.now() + every_ms
          if (isFirst) dispatchEvent(new Event("answered"))
        })
    }
    return kept
  }
}

// Sphinx lists equal matches alphabetically, which puts the architecture and the changelog before the manual.
// The API entry of a name such as `run.keep` comes before the pages that only mention the name.
addEventListener("DOMContentLoaded", () => {
  if (globalThis.Scorer) Scorer.score = ([page, , anchor, , score]) =>
    score * (/^docs\/(?!contributors)/.test(page) ? 4 : 1) + (/^#orch_\w+\./.test(anchor) ? 1 : 0)
}, { capture: true })

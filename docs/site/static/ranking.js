// Sphinx lists equal matches alphabetically, which puts the architecture and the changelog before the manual.
addEventListener("DOMContentLoaded", () => {
  if (globalThis.Scorer) Scorer.score = ([page, , , , score]) => score * (/^docs\/(?!contributors)/.test(page) ? 4 : 1)
}, { capture: true })

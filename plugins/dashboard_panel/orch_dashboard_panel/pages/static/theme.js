// Sets the theme before the first paint: that of the address, the viewer's choice, or else the system's.
{
  const root = document.documentElement, dark = matchMedia("(prefers-color-scheme: dark)"), KEY = "orch-chosen-theme"
  const system = () => dark.matches ? "dark" : "light"
  const apply = theme => {
    root.dataset.theme = theme ?? localStorage.getItem(KEY) ?? system()
    dispatchEvent(new Event("orch-theme"))
  }
  apply(new URLSearchParams(location.search).get("theme"))
  dark.addEventListener("change", () => apply())
  addEventListener("click", ({ target }) => {
    if (target.id !== "theme") return
    const theme = root.dataset.theme === "dark" ? "light" : "dark"
    if (theme === system()) localStorage.removeItem(KEY) // from now on, follow the system again
    else localStorage.setItem(KEY, theme)
    apply()
  })
}

// The light and dark themes, which the browser remembers for all pages.
export function listenToTheme(changed = () => {}) {
  const button = document.getElementById("theme")
  function turn(theme) {
    document.documentElement.dataset.theme = theme
    button.textContent = theme === "dark" ? "Light" : "Dark"
    localStorage.setItem("orch-theme", theme)
    changed()
  }
  turn(new URLSearchParams(location.search).get("theme") ?? localStorage.getItem("orch-theme") ?? "dark")
  button.onclick = () => turn(document.documentElement.dataset.theme === "dark" ? "light" : "dark")
}

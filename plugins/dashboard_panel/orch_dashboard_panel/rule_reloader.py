"""The active alert rules: the defaults plus the user's rule file, which is reloaded when it changes."""

from pathlib import Path

from orch_dashboard_panel.rules import RuleError, RuleFile, default_rules, file_text, read

FILE = "alerts.yaml"


class RuleBook:
    """The default rules merged with the file at `path`, which may be created, edited or deleted at any time."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.error = ""  # why the current file is invalid, or ""
        self.rules: RuleFile = default_rules()
        self.text = ""  # of the file from which `rules` were read
        self._seen: tuple[int, int] | None = None

    def poll(self) -> bool:
        """Reload the rule file if it has changed, and return whether it had.

        If the file is invalid, `error` is set and the previous rules stay active.
        """
        found = _fingerprint(self.path)
        if found == self._seen:
            return False
        self._seen = found
        try:
            text = "" if found is None else file_text(self.path)
            self.rules = default_rules() + read(text, str(self.path))
            self.text, self.error = text, ""
        except RuleError as error:
            self.error = str(error)
        return True


def _fingerprint(path: Path) -> tuple[int, int] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size

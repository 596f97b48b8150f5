"""Matching of user-supplied regular expressions with RE2, as in Prometheus, which guarantees linear time."""

import re2

_OPTIONS = re2.Options()
_OPTIONS.dot_nl = True
_OPTIONS.log_errors = False
_SHOWN = 60  # maximum length of RE2's error message


class PatternError(ValueError):
    """A regular expression is not valid RE2 syntax."""


class Pattern:
    """A compiled RE2 regular expression that matches whole strings only, in linear time."""

    def __init__(self, text: str) -> None:
        """Compile the regular expression `text`. Raises PatternError if it is invalid."""
        try:
            self._compiled = re2.compile(text, _OPTIONS)
        except re2.error as error:
            message = error.args[0].decode(errors="replace") if error.args else "not RE2 syntax"
            raise PatternError(message if len(message) <= _SHOWN else f"{message[:_SHOWN]}...") from error

    def matches(self, text: str) -> bool:
        return self._compiled.fullmatch(text) is not None

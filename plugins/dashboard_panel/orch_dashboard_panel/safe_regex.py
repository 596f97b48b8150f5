"""Matching of user-supplied regular expressions with RE2, as in Prometheus, which guarantees linear time."""

from functools import lru_cache

import re2

CACHE_SIZE = 4096  # cached match results, because rules repeat the same matches every second
_OPTIONS = re2.Options()
_OPTIONS.dot_nl = True
_OPTIONS.log_errors = False
_MESSAGE_LIMIT = 60  # maximum length of RE2's error message


class PatternError(ValueError):
    """A regular expression is not valid RE2 syntax."""


@lru_cache(CACHE_SIZE)
def fully_matches(pattern: str, text: str) -> bool:
    """Return whether the regular expression `pattern` matches all of `text`. Raises PatternError if it is invalid."""
    try:
        return re2.compile(pattern, _OPTIONS).fullmatch(text) is not None
    except re2.error as error:
        message = error.args[0].decode(errors="replace") if error.args else "not RE2 syntax"
        raise PatternError(message if len(message) <= _MESSAGE_LIMIT else f"{message[:_MESSAGE_LIMIT]}...") from error

"""The secrets in a process's environment, and the references that orch stores and prints in their place.

A variable is a secret if `--secret` has named it, or if its name is that of a credential, such as ``HF_TOKEN``. The
login of a URL in any variable is one too. A reference names the variable, so any process that has the variable can put
the value back, and gets the new value after a rotation::

    <secret:HF_TOKEN>         the variable's value
    <secret:HF_TOKEN:url>     the value in another form, here percent-encoded
    <secret:PIN#3f>           a weak value, with a checksum

A *weak* value, such as ``test`` or ``1234``, may occur in a text by chance. So it counts only as a whole word, and is
put back only if it is unchanged. The checksum has one byte, because a longer one would let a reader guess the value.
"""

import base64
import json
import os
import re
import zlib
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from urllib.parse import quote, quote_plus, unquote

from orch_core.contracts.errors import ConfigurationError

DECLARED = "ORCH_SECRETS"  # for a job's processes: the names that `--secret` has selected, with commas between them
LOGIN_PREFIX = "ORCH_LOGIN_"  # of a variable that holds the USER:PASSWORD of a URL on the command line
UNKNOWN_LOGIN = "..."
SHORTEST_DECLARED = 4  # characters; a shorter value is a switch or a count
SHORTEST_GUESSED = 8  # for a value that only its variable's name marks as secret
DISTINCTIVE_MIXED = 8  # characters of a value with letters and digits that does not occur by chance
DISTINCTIVE = 16  # likewise, of any value

#: The login of a URL: USER:PASSWORD, or a token alone. In other schemes than HTTP, a lone name may be a container's.
LOGIN = re.compile(r"""(?:(?<=://)[^/\s"<>?:]*:[^/\s"<>]+|(?:(?<=https://)|(?<=http://))[\w.%~-]{16,})(?=@)""")
REFERENCE = re.compile(r"<secret:(?P<name>\w+)(?::(?P<form>[\w-]+))?(?:#(?P<check>[0-9a-f]{2}))?>")
_CREDENTIAL = re.compile(
    r"(\w*_)?(TOKEN|SECRET|(API|ACCESS|SECRET|PRIVATE|ACCOUNT|SAS|AUTH)_?KEY|CONNECTION_STRING)|\w*PASSW(OR)?D"
    rf"|OTEL_\w+_HEADERS|{LOGIN_PREFIX}\w+",
    re.IGNORECASE,
)
#: The public settings that a pattern such as ``AWS_*`` selects together with a cloud's credentials.
_CLOUD_SETTING = re.compile(r"(AWS|AZURE|GOOGLE)_\w*(REGION|PROFILE|ENDPOINT|ENDPOINT_URL|BUCKET|ACCOUNT_NAME|FILE)")
_SWITCHES = ("true", "false", "none")
_NOT_INHERITED = ("ORCH_NOTIFY",)  # no other process could resolve a reference to these variables

_public_names: set[str] = set()
_declared: set[str] = set()
_at_script_start: dict[str, str] = {}


class MissingSecret(ConfigurationError):
    """The error for a reference whose secret this process does not have."""


class Secrets:
    """The secrets among the environment variables `variables`."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        self._variables = variables
        self._references: dict[str, str] = {}  # by the text that they stand for
        self._logins: dict[str, str] = {}  # likewise
        declared = variables.get(DECLARED, "").split(",")
        for name in sorted(variables, key=lambda name: (not name.startswith(LOGIN_PREFIX), name not in declared, name)):
            if name.isidentifier() and name not in _NOT_INHERITED:
                self._add(name, is_named=name in declared and not _CLOUD_SETTING.fullmatch(name))
        texts = sorted(self._references, key=len, reverse=True)  # one secret may contain another
        words = (re.escape(text) if _is_distinctive(text) else rf"(?<!\w){re.escape(text)}(?!\w)" for text in texts)
        logins = "|".join(map(re.escape, self._logins)) or "(?!)"
        self._pattern = re.compile("|".join([REFERENCE.pattern, f"(?<=://)(?P<login>{logins})(?=@)", *words]))

    @property
    def holders(self) -> tuple[str, ...]:
        """The names of the variables whose values are or contain a secret."""
        return tuple(name for name, value in self._variables.items() if self.conceal(value) != value)

    def conceal(self, text: str, *, with_weak: bool = True) -> str:
        """Return `text` with a reference in place of each secret. :meth:`reveal` undoes that."""

        def reference(match: re.Match[str]) -> str:
            if match["login"]:
                return self._logins[match[0]]
            is_wanted = with_weak or _is_distinctive(match[0])
            return self._references.get(match[0], match[0]) if is_wanted else match[0]

        is_affected = any(secret in text for secret in (*self._references, *self._logins))  # faster than the pattern
        return self._pattern.sub(reference, text) if is_affected else text

    def redact(self, text: str) -> str:
        """Return `text` without secrets, and without the login of any URL, for a reader who will not restore them."""
        text = self.conceal(text)
        return LOGIN.sub(UNKNOWN_LOGIN, text) if "://" in text else text

    def reveal(self, text: str) -> str:
        """Return `text` with the present value in place of each reference. Raises MissingSecret."""
        return REFERENCE.sub(self._resolve, text)

    def _add(self, name: str, *, is_named: bool) -> None:
        value = self._variables[name]
        is_credential = _CREDENTIAL.fullmatch(name) and not value.startswith(("/", "<", "["))  # a path, or "<|eos|>"
        for form, text in _login_forms(name, value):
            if form == "login":
                self._logins.setdefault(text, _reference(name, form))
            elif len(text) >= SHORTEST_GUESSED:
                self._references.setdefault(text, _reference(name, form, text))
        shortest = SHORTEST_DECLARED if is_named else SHORTEST_GUESSED
        if (is_named or is_credential) and len(value) >= shortest and value.lower() not in _SWITCHES:
            for form, text in _value_forms(name, value):
                if not form or _is_distinctive(text):
                    self._references.setdefault(text, _reference(name, form, text))

    def _resolve(self, reference: re.Match[str]) -> str:
        name = reference["name"]
        value = self._variables.get(name)
        forms = {} if value is None else dict([*_value_forms(name, value), *_login_forms(name, value)])
        text = forms.get(reference["form"] or "")
        if text is None and name.startswith(LOGIN_PREFIX):
            raise MissingSecret(f"orch does not store the login of a URL: export {name}=USER:PASSWORD, and try again")
        if text is None:
            raise MissingSecret(
                f"orch does not store the secret in {name}, and does not find it here: export {name}, and for other "
                f"hosts give --secret {name}"
            )
        if reference["check"] not in (None, _checksum(text)):
            raise MissingSecret(
                f"{name} has changed, and its earlier value is so ordinary that orch cannot know where the new one "
                f"belongs: export the earlier value"
            )
        return text


def current() -> Secrets:
    """Return this process's secrets. Keep the result for a batch of texts, because each call reads the environment."""
    variables = {**os.environ, **_at_script_start}
    variables[DECLARED] = ",".join([variables.get(DECLARED, ""), *sorted(_declared)])
    return _of(tuple(variables.items()))


def inherited() -> Secrets:
    """Return the secrets that a worker had before its script began, and which the job's other workers have too."""
    return _of(tuple((_at_script_start or os.environ).items()))


def redact(text: str) -> str:
    """Return `text` without this process's secrets, and without the login of any URL."""
    return current().redact(text)


def revealed(values: Mapping[str, str]) -> dict[str, str]:
    """Return `values` with the secrets that their references stand for. Raises MissingSecret."""
    secrets = current()
    return {key: secrets.reveal(value) for key, value in values.items()}


def with_public_names[T](values: Mapping[str, T]) -> Mapping[str, T]:
    """Return the logged `values` without secrets in their names. Each name is searched only once."""
    if values.keys() <= _public_names:
        return values
    secrets = current()
    renamed = {secrets.conceal(name, with_weak=False): value for name, value in values.items()}
    _public_names.update(renamed)
    return renamed


def declare(names: Iterable[str]) -> None:
    """Make this process treat the environment variables `names` as secrets, in place of those declared before."""
    _declared.clear()
    _declared.update(names)


def is_declared(name: str) -> bool:
    """Return whether the environment variable `name` is among those last given to :func:`declare`."""
    return name in _declared


def remember() -> None:
    """Keep the present values of the environment variables, because the script may remove or overwrite a secret."""
    _at_script_start.update(os.environ)


def is_credential(name: str) -> bool:
    """Return whether `name` marks an environment variable as a secret, as ``HF_TOKEN`` does."""
    return bool(_CREDENTIAL.fullmatch(name))


@lru_cache(2)
def _of(variables: tuple[tuple[str, str], ...]) -> Secrets:
    return Secrets(dict(variables))


def _value_forms(name: str, value: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each form in which a program may hold or print the secret `value`."""
    yield "", value
    yield "stripped", value.strip()
    yield "url", quote(value, safe="", errors="surrogateescape")
    yield "path", quote(value, errors="surrogateescape")
    yield "query", quote_plus(value, errors="surrogateescape")
    yield "json", json.dumps(value)[1:-1]
    yield "repr", repr(value)[1:-1]
    yield "base64", base64.b64encode(os.fsencode(value)).decode()
    for number, line in enumerate(value.splitlines(), 1):  # logs are redacted line by line
        if len(line) >= DISTINCTIVE:
            yield f"line-{number}", line
    if name.endswith("_HEADERS"):
        for number, header in enumerate(value.split(","), 1):
            yield f"header-{number}", unquote(header.partition("=")[2]).rpartition(" ")[2]


def _login_forms(name: str, value: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each form of the login in the variable `name`, if its `value` has one."""
    found = LOGIN.search(value) if "://" in value else None
    if login := value if name.startswith(LOGIN_PREFIX) else found and found[0]:
        password = login.split(":", 1)[-1]
        yield "login", login
        yield "password", password
        yield "decoded-password", unquote(password)
        yield "basic", base64.b64encode(os.fsencode(unquote(login))).decode()


def _reference(name: str, form: str, text: str = "") -> str:
    check = f"#{_checksum(text)}" if text and not _is_distinctive(text) else ""
    return f"<secret:{name}{':' * bool(form)}{form}{check}>"


def _is_distinctive(text: str) -> bool:
    is_mixed = any(map(str.isalpha, text)) and any(map(str.isdigit, text))
    return len(text) >= (DISTINCTIVE_MIXED if is_mixed else DISTINCTIVE)


def _checksum(text: str) -> str:
    return f"{zlib.crc32(os.fsencode(text)) & 0xFF:02x}"

"""The versions of Python and of libraries on which orch is tested, and the handling of untested versions.

orch relies on internals of these libraries, but those seldom change. So it never refuses a job because of a version
number alone. The number only decides which checks run:

* Every version must have the classes, functions and attributes that orch uses.
* An untested version must also pass short tests of how they behave. The job then runs, with a warning.

`make compat` tests the oldest and the newest supported version of each library. The results are in
docs/reference/versions.md.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from inspect import unwrap
from types import CodeType

from orch_core.contracts.errors import ConfigurationError

Release = tuple[int, int]  # the major and minor version

#: The oldest and the newest tested release of each library. Later patch releases of those count as tested.
TESTED: dict[str, tuple[Release, Release]] = {
    "python": ((3, 14), (3, 15)),
    "torch": ((2, 9), (2, 16)),
    "transformers": ((5, 3), (5, 27)),
    "accelerate": ((1, 11), (1, 16)),
    "trl": ((1, 0), (1, 21)),
    "lightning": ((2, 4), (2, 6)),
    "deepspeed": ((0, 20), (0, 20)),
}
PACKAGES = {"pytorch_lightning": "lightning", "pytorch-lightning": "lightning"}  # other names of a library
_VERSION = re.compile(r"(\d+)\.(\d+)(?:\.\d+)*(?:\.post\d+)?(?P<development>[^+]*)")


@dataclass(frozen=True, slots=True)
class Needs:
    """The checks of whether a library has the internals that orch uses. Each yields descriptions of what is missing.

    Attributes:
        names: Looks for the names that orch uses. It runs at every start, so it must take only milliseconds.
        behaviour: Tests whether those names behave as orch expects, without any effect on the script.
    """

    names: Callable[[], Iterable[str]] = tuple
    behaviour: Callable[[], Iterable[str]] = tuple


def is_tested(package: str, version: str) -> bool:
    """Return whether `version` is a release in the tested range. A development build or a candidate is not."""
    oldest, newest = TESTED[PACKAGES.get(package, package)]
    parsed = _VERSION.match(version)
    return parsed is not None and not parsed["development"] and oldest <= (int(parsed[1]), int(parsed[2])) <= newest


def tested_range(package: str) -> str:
    """Return the tested releases of a library in words, such as `5.3 to 5.27`."""
    return " to ".join(f"{major}.{minor}" for major, minor in sorted({*TESTED[PACKAGES.get(package, package)]}))


def install_command(package: str) -> str:
    """Return a shell command that installs a tested version."""
    (major, minor), (last_major, last_minor) = TESTED[PACKAGES.get(package, package)]
    if package == "python":
        return f"uv venv --python {last_major}.{last_minor}"
    return f'pip install "{package.replace("_", "-")}>={major}.{minor},<{last_major}.{last_minor + 1}"'


def admit(package: str, version: str, needs: Needs, error: type[ConfigurationError] = ConfigurationError) -> str:
    """Check that orch can use an imported library. Return a warning if its version is untested, or else "".

    Raises `error` if the library lacks something that orch needs.
    """
    tested = is_tested(package, version)
    if lacking := [*needs.names()] or [*(() if tested else needs.behaviour())]:
        raise error(
            f"{package} {version} lacks what orch needs: {'; '.join(lacking)}. To get a tested version, run: "
            f"{install_command(package)}"
        )
    if tested:
        return ""
    return (
        f"WARNING: orch is tested with {package} {tested_range(package)}, not with {version}. That version has the "
        "internals that orch needs, and `orch check` compares your script's results with those of plain Python"
    )


def missing(owner: object, label: str, names: str) -> Iterator[str]:
    """Check that the object `owner` has certain attributes, and yield "LABEL.NAME" for each missing one.

    `names` lists the attributes, separated by spaces. A name may be dotted, as in "state.step". `label` is what to call
    `owner` in the results.
    """
    for name in names.split():
        value = owner
        for part in name.split("."):
            value = getattr(value, part, _ABSENT)
        if value is _ABSENT:
            yield f"{label}.{name}"


def unused(kind: type, names: str) -> Iterator[str]:
    """Yield a description of each of the given attributes that no method of the class `kind` refers to.

    `names` lists attributes that orch patches, separated by spaces. If a new version of a library no longer uses one,
    patching it has no effect. The check inspects the methods' bytecode, so it also works for instance attributes.
    """
    members = (member for base in kind.__mro__[:-1] for member in vars(base).values())
    functions = (unwrap(member.fget if isinstance(member, property) and member.fget else member) for member in members)
    used = {name for function in functions for name in _names_in(getattr(function, "__code__", None))}
    return (f"a use of {kind.__name__}.{name}" for name in names.split() if name not in used)


def _names_in(code: object) -> Iterator[str]:
    if isinstance(code, CodeType):
        yield from code.co_names
        for constant in code.co_consts:
            yield from _names_in(constant)


_ABSENT = object()

"""The pinned versions can be installed wherever orch can."""

from importlib.metadata import distributions

from packaging.specifiers import SpecifierSet


def test_every_installed_package_accepts_the_first_release_of_python_3_11():
    """Debian 12 has 3.11.2. With a pin that needs a later one, pip searches for a solution without end."""
    needs = {one.name: one.metadata.get("Requires-Python") or "" for one in distributions()}
    assert {name: versions for name, versions in needs.items() if "3.11.0" not in SpecifierSet(versions)} == {}

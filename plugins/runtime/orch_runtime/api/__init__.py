"""The runtime's interface: all that orch's other distributions may import from it, in one module for each purpose.

`make check` enforces that. These names may change in any release, so their users are installed from the same commit.
Plugins of others use the names in ``docs/reference/api.md``, which stay.
"""

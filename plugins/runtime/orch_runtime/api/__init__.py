"""The runtime's interface: all that orch's other distributions may import from it, in one module for each purpose.

`make check` enforces that. These names may change in any release, so their users require exactly the runtime of their
own release. Plugins of others use the names in ``docs/reference/api.md``, which stay.
"""

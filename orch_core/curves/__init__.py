"""The file format of the values that a script has logged. ``orch_core.curves.reader`` is forwarded to the runtime.

All members of a view have the same values, so each host keeps a complete copy of the steps in which it took part.
"""

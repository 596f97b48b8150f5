"""The file format of the values that a script has logged. ``orch_core.curves.reader`` is forwarded to the runtime.

All workers log the same values, so each host keeps a complete record of the steps in which its workers took part.
"""

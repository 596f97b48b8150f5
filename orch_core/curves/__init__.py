"""Access to the values that a script has logged. The runtime implements the modules ``reader`` and ``file_format``.

All workers log the same values, so each host keeps a complete record of the steps in which its workers took part.
"""

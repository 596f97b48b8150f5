"""The values that a script has logged, in the folder ``curves`` of its job: the files' format, and their reader.

All members of a view have the same values, so each host keeps a complete copy of the steps in which it took part.
"""

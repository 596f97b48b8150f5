"""The types that the core and its plugins share: immutable values, ids, errors and the base classes of plugins.

Import each name from its module; this package exports nothing itself.
"""

"""Loading of iterable data sets (streams), which are partitioned into resumable *lanes*.

See docs/reference/streams.md.
"""

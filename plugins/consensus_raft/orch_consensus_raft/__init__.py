"""A Raft consensus backend that runs inside orch's coordinators.

It replicates one *document*: the consensus contract's name for an opaque byte string that each commit replaces as a
whole. orch stores its encoded cluster state in it. See README.md, and start reading at `node`.
"""

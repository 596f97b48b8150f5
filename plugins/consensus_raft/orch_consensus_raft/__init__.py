"""A Raft consensus backend that runs inside orch's coordinators.

The backend replicates one *document*: an opaque byte string that each commit replaces as a whole. orch stores its
encoded cluster state in the document. See README.md, and start reading at `node`.
"""

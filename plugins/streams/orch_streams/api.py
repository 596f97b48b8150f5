"""All that orch's other distributions may import from this one. The names may change in any release."""

from orch_streams.library_workarounds import plain_loader_of
from orch_streams.stream_loader import StreamLoader

__all__ = ["StreamLoader", "plain_loader_of"]

"""Data sets without numbered samples: reading their lanes, and finding a place in one again (docs/streams.md)."""

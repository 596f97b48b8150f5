"""The runtime for sync plugins that implement their own `reduce`."""

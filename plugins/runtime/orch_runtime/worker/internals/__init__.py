"""Code that depends on CPython's internals or patches PyTorch. See docs/contributors/internals.md."""

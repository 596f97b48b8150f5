"""Support for `accelerate launch` and `trl` in place of a script."""

"""The decisions of the leading coordinator, as functions without I/O."""

"""An orch checkpoint store in a folder on a local or network file system."""

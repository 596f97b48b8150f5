"""The recording and reading of curves. A worker passes rows to its agent, which writes and compacts the files."""

"""The recording of curves: a worker passes rows to its agent, which appends them to files and compacts those."""

"""The demos, one a file. Each defines `SCENARIO`."""

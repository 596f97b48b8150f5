"""The demo scenarios, one per module. Each module defines `SCENARIO`."""

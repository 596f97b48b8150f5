"""The history of a job: its events from all runs and hosts, grouped into incidents.

`orch status`, `orch history`, `orch jobs`, the summary and the dashboard all show this one history. It is derived when
it is read, because the cause of an incident often becomes known only later. Only `old_events` interprets a text.
"""

"""The decisions of the leading coordinator, as pure functions of the cluster state and of reports."""

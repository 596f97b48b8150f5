"""What the pages say: functions from a `JobView` to HTML, lines and bars, which need neither Panel nor a browser."""

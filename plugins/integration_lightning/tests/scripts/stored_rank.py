"""A test for the main process that does not ask the framework."""

import os

IS_MAIN = os.environ.get("RANK", "0") == "0"


def call_on_main(function, *args):
    if IS_MAIN:
        function(*args)

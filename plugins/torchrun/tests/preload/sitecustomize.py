"""Imports the modules in PRELOAD once for all ranks of a test's job, which saves seconds at each restart."""

import gc
import importlib
import os
import sys

if "orch_torchrun.process.fork_server" in sys.orig_argv:
    gc.disable()
    os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"  # a process with threads is not forked
    for name in os.environ["PRELOAD"].split():
        importlib.import_module(name)
    gc.freeze()
    gc.enable()

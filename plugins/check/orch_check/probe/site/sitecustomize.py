"""Starts the probe in every Python process of a run, and then the `sitecustomize` that this file hides."""

import importlib.machinery
import importlib.util
import os
import sys

from orch_check import probe

probe.install()

_others = [folder for folder in sys.path if os.path.abspath(folder) != os.path.dirname(__file__)]
_hidden = importlib.machinery.PathFinder.find_spec("sitecustomize", _others)
if _hidden is not None and _hidden.loader is not None:
    _hidden.loader.exec_module(importlib.util.module_from_spec(_hidden))

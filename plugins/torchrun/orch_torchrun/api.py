"""The interface through which a framework's adapter saves and resumes a script under `--autosave`."""

from orch_torchrun.process.autosave import Autosave
from orch_torchrun.process.save_folder import Record

__all__ = ["Autosave", "Record"]

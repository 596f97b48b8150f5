"""The observation of a script's file operations. Importing this module loads torch."""

from orch_runtime.worker.outputs.file_events import FileEvent, Operation, listening

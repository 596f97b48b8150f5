"""What the processes of one host share. Only the standard library is imported."""

from orch_runtime.local import proc, script_location, stack_dumps, stack_frames, step_journal, syscalls
from orch_runtime.local.exit_report import ExitReport
from orch_runtime.local.shared_memory import SharedMemory, attach

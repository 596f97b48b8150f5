"""The code shared by all of a job's processes on one host. This module imports only the standard library."""

from orch_runtime.local.exit_report import ExitReport
from orch_runtime.local.known_secrets import current as current_secrets
from orch_runtime.local.proc import CPU_TIMES as STAT_CPU_TIMES
from orch_runtime.local.proc import EXIT_STATUS as STAT_EXIT_STATUS
from orch_runtime.local.proc import STATE as STAT_STATE
from orch_runtime.local.proc import catches as catches_signal
from orch_runtime.local.proc import fields as stat_fields
from orch_runtime.local.proc import is_ending
from orch_runtime.local.proc import marked as marked_processes
from orch_runtime.local.proc import namespace as pid_namespace
from orch_runtime.local.proc import state as process_state
from orch_runtime.local.proc import threads as process_threads
from orch_runtime.local.script_location import VARIABLE as SCRIPT_COPY_VARIABLE
from orch_runtime.local.script_location import module_folder, script_path
from orch_runtime.local.secret_words import SCRIPT_SECRET_WORDS, SECRET_WORDS
from orch_runtime.local.shared_memory import SharedMemory, attach
from orch_runtime.local.stack_dumps import DumpRequest
from orch_runtime.local.stack_dumps import keep as keep_dump
from orch_runtime.local.stack_dumps import serve as serve_dumps
from orch_runtime.local.stack_frames import ANSWER_S as DUMP_ANSWER_S
from orch_runtime.local.stack_frames import frames as dump_frames
from orch_runtime.local.stack_frames import location as stack_location
from orch_runtime.local.stack_frames import script_frame
from orch_runtime.local.step_journal import BACKWARD, BEGIN, FORWARD, OPTIMIZER, Journal
from orch_runtime.local.step_journal import SIZE as JOURNAL_SIZE
from orch_runtime.local.syscalls import checked as checked_syscall
from orch_runtime.local.syscalls import pidfd_open, pidfd_send_signal
from orch_runtime.local.telemetry_ring import share_with_agent
from orch_runtime.local.temporary_places import may_vanish

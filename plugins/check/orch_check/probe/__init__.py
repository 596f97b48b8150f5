"""The part of `orch check` that runs inside the script's processes.

The probe imports no library itself. It patches each one when the script has imported it, so the order of imports stays
the script's, and the coordinators and the agent of a job stay small.
"""

import json
import os

from orch_check.probe import control_randomness, disable_experiment_trackers, frameworks, reference_ranks
from orch_check.probe.imports import IMPORTS, after_import
from orch_check.probe.interventions import Interventions
from orch_check.probe.recorder import Recorder, process_name
from orch_check.trace_files import PLAIN, VARIABLE, Instructions
from orch_runtime.api import probe as runtime


def install() -> None:
    """Arrange for this process to be observed, if it belongs to a run of `orch check`."""
    if VARIABLE not in os.environ:
        return
    instructions = Instructions(**json.loads(os.environ[VARIABLE]))
    recorder = Recorder(instructions)
    interventions = Interventions(instructions, recorder)
    disable_trackers()
    after_import("torch", recorder.attach)
    after_import("torch", interventions.attach)
    after_import("safetensors.torch", recorder.attach_safetensors)
    after_import("torch", control_randomness.disable_dropout)
    runtime.report_logged(IMPORTS, recorder.log)
    runtime.report_mistakes(IMPORTS, recorder.note_mistake)
    runtime.report_passes(IMPORTS, recorder.note_pass)
    runtime.restrict_optimizer_reads(IMPORTS)
    frameworks.observe(recorder)
    interventions.attach_frameworks()
    if not instructions.workers:
        _prepare_reference(instructions)
    if instructions.other_random_numbers:
        control_randomness.vary(recorder)
    if instructions.other_rounding:
        after_import("torch", control_randomness.vary_rounding)
    if instructions.weight_scale != 1:
        after_import("torch", lambda torch: control_randomness.scale_weights(instructions.weight_scale, torch))


def disable_trackers() -> None:
    """Activate the patches that follow imports, and with them turn off the script's experiment trackers."""
    IMPORTS.install()
    disable_experiment_trackers.disable()


def _prepare_reference(instructions: Instructions) -> None:
    """Give a process of the reference run the seed and the devices that the job stands for."""
    if process_name() or "LOCAL_RANK" in os.environ:
        control_randomness.seed_like_a_worker(instructions.seed)
    if instructions.ranks:
        reference_ranks.join_torchrun(instructions.ranks)
    elif process_name() == PLAIN:
        reference_ranks.use_one_gpu()

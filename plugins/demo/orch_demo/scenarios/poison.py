"""The poison demo: one sample of 48,000 contains a NaN. orch stops, finds the sample, and trains past it."""

import json
import math
from typing import Any

from orch_core.contracts.event_kinds import EventKind
from orch_demo.charts import Lines, Mark, Series
from orch_demo.claims import Claim
from orch_demo.job import summary_of
from orch_demo.scenario_context import Scenario, Stage
from orch_testing.live import Hung

WORKERS = 3
POISONED = 4242  # the index of the sample
STEPS = 400  # one epoch, which has every sample once
ARGS = ("--steps", str(STEPS), "--poisoned", str(POISONED))
CHECKPOINTS = ("--checkpoint-every", "25")
SKIPPING = ("--resume", "--guard-opt", "non-finite=skip")
HANG_S = 300.0


def play(stage: Stage) -> None:
    step = _meet_the_sample(stage)
    with stage.job("poison", *ARGS, workers=WORKERS, options=[*CHECKPOINTS, *SKIPPING]) as job:
        stage.say(f"The job continues with `orch run {' '.join(SKIPPING)} train.py`.")
        summary = summary_of(job.finish(HANG_S))
        steps = job.steps()
    stage.claim(Claim.equal("The resumed job skips only that step", summary["skipped_steps"], str(step)))
    finite = [(float(one.step), one.loss) for one in steps if math.isfinite(one.loss)]
    stage.claim(Claim.equal("All other steps have a finite loss", len(finite), STEPS - 1, "steps"))
    stage.compare(summary, *ARGS)
    stage.figures |= {"sample": POISONED, "step": step}
    about = "The step with the NaN changes nothing, so training continues as if its batch had not been there."
    stage.chart(Lines("Loss", about, [Series("", finite)], across="step", marks=[Mark(step, "skipped")]))


def _meet_the_sample(stage: Stage) -> int:
    """Run the job until the guard stops it, let `orch replay` find the sample, and return the step."""
    with stage.job("poison", *ARGS, workers=WORKERS, options=CHECKPOINTS) as job:
        stage.say(f"{WORKERS} workers train. Sample {POISONED} has a NaN in one pixel, which orch must find.")
        ended = job.finish(HANG_S)
        if not (reports := job.events(EventKind.NON_FINITE)):
            raise Hung(f"the guard has reported nothing\n{ended.output[-4000:]}")
        step = int(reports[0]["step"])
        stage.say(f"orch: {reports[0]['text']}")
        stage.claim(Claim.equal("The job stops instead of training on NaN, with exit code", ended.code, 1))
        stage.say(f"`orch replay {step}` repeats that step in one process.")
        replay: dict[str, Any] = json.loads(job.orch("replay", str(step), "--json", timeout_s=HANG_S))
    found = ", ".join(str(sample) for cause in replay["causes"] for sample in cause["samples"])
    if origin := replay["non_finite"]:
        stage.say(f"The cause is sample {found}. The first result that is not finite is that of {origin['operation']}.")
    stage.claim(Claim.equal("`orch replay` names the sample", found, str(POISONED)))
    return step


SCENARIO = Scenario(
    "poison",
    "One sample of 48,000 has a NaN: orch finds it, and skips its step",
    "Three workers train on data with one damaged sample. The guard stops the job at that step, and `orch replay` "
    "names the sample. The job is resumed and skips the step. Then one process repeats it all, and both are compared.",
    40,
    play,
)

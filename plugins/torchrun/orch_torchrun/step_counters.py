"""The layout of the memory through which a rank tells its agent about its steps. It outlives the rank.

The memory is an array of doubles, each of which has one writer: a header, and then a ring with a fingerprint of the
weights after each step.
"""

from typing import Final

STEPS: Final = 0
FIRST_STEP_AT: Final = 1  # Unix time, seconds
LAST_STEP_AT: Final = 2
PASS_S: Final = 3  # see `RankReport.pass_s`
OPTIMIZER_STEPS: Final = 4  # see `StartEvidence`; -1 if the optimizer has a state, but no count
INITIAL_WEIGHTS: Final = 5  # the fingerprint before the first step; 0: none
FINGERPRINTS: Final = 6  # how many fingerprints have been written; fewer than STEPS + 1 if they are too expensive
FIRST_STEP: Final = 7  # written by the agent: `Generation.first_step` + 1; 0 while it is unknown
CAN_SAVE: Final = 8  # 1 while the rank takes part in votes on saving, and survives SIGTERM
SAVE_REQUEST: Final = 9  # written by the agent: the number of the open `orch checkpoint now`, or 0
AGENT_VOTE: Final = 10  # written by the agent: a `reports.SaveVote`
HAS_VOTED: Final = 11  # 1 from a vote until the next step, which is then a new one even with a new optimizer
STEPS_BEHIND: Final = 12  # written by the agent before FIRST_STEP: `Generation.steps_behind`
RING: Final = 13
RING_SIZE: Final = 65_536
SIZE: Final = 8 * (RING + RING_SIZE)  # bytes

"""The lines of a failed run's output that describe the error with which it has ended."""

import re

TRACEBACK = "Traceback (most recent call last):"
PROCESS = re.compile(r"^([ws]\d+\.\d+\S* +\| ?|\[rank\d+\]: ?)")  # orch's and torchrun's prefixes
CHAINS = ("The above exception was the direct cause", "During handling of the above exception")
LAST_LINES = 3  # count as the error of a run without a traceback


def of_output(output: str) -> list[str]:
    """Return the messages of the last exception in `output` and of its causes, and the lines after them.

    Earlier output is left out, because libraries print errors that they have survived.
    """
    lines = [PROCESS.sub("", line) for line in output.splitlines()]
    blocks: list[list[str]] = [[]]  # what precedes the first traceback, and then each traceback without its frames
    for line in lines:
        if line == TRACEBACK:
            blocks.append([])
        elif line.strip() and not line.startswith(" "):
            blocks[-1].append(line)
    if len(blocks) > 1 and any("ChildFailedError" in line for line in blocks[-1][:1]):  # torchrun's own traceback
        blocks.pop()
    if len(blocks) == 1:
        return blocks[0][-LAST_LINES:]
    found = blocks.pop()
    while len(blocks) > 1 and any(line.startswith(CHAINS) for line in blocks[-1][-1:]):
        found = blocks.pop()[:-1] + found
    if any("CalledProcessError" in line for line in found):  # the child has printed the reason
        found = blocks[-1][-LAST_LINES:] + found
    return found

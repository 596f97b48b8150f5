"""`make alerts-report`: prints the alerts and insights of each test job, and how they differ from the expected ones."""

import sys
from collections.abc import Iterator
from itertools import groupby

from orch_dashboard_panel.replay import Finding, replay
from orch_dashboard_panel.rules import default_rules
from recordings.judged import JOBS, Judged


def wrong(job: Judged, findings: list[Finding]) -> list[str]:
    """Return a message for each unexpected and each missing alert or insight."""
    names = {one.name for one in findings}
    found = names | {f"{one.name} {one.subject}" for one in findings}
    expected = {key.partition(" ")[0] for key in (*job.says, *job.may)}
    extra = [f"{name} should be silent" for name in sorted(names - expected)]
    return extra + [f"{name} should speak: {why}" for name, why in job.says.items() if name not in found]


def table(findings: list[Finding]) -> Iterator[str]:
    """Yield a table with one line per alert or insight and subject, showing its final text."""
    yield f"{'':19} {'of':10} {'times':>5} {'from':>7} {'for':>7}"
    for (name, subject), group in groupby(sorted(findings, key=_of), key=_of):
        each = list(group)
        since, format_duration = each[0].since_s, sum(one.until_s - one.since_s for one in each)
        numbers = f"{len(each):5} {since:5.0f} s {format_duration:5.0f} s"
        yield f"{name:19} {subject:10} {numbers}  {each[-1].severity}: {each[-1].text}"


def _of(one: Finding) -> tuple[str, str]:
    return one.name, one.subject


def main(chosen: list[str]) -> int:
    mistakes = 0
    for job in JOBS:
        if chosen and job.name not in chosen:
            continue
        findings = replay(job.store(), default_rules(), job.tick_s)
        print(f"\n{job.name}: {job.about}", *(table(findings) if findings else ["nothing is said"]), sep="\n    ")
        for mistake in wrong(job, findings):
            mistakes += 1
            print(f"    WRONG: {mistake}")
    print(f"\n{mistakes} mistakes")
    return mistakes > 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

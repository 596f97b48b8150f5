"""The rows with which `orch status` shows a large job on one screen: totals, outliers, and the first hosts."""

from itertools import groupby

from orch_core.host_summary import HostSummary

ROWS_PER_PROBLEM = 3
HOSTS_SHOWN = 8
OUTLIER_COLUMNS = ("problem", "host", "workers", "detail")
HOST_COLUMNS = ("host", "slots", "members", "step", "longest pass", "problems")


def totals(summary: HostSummary, free: int) -> list[str]:
    """Return lines with the number of workers in each state and the spread of their passes. `free` counts places."""
    states = ", ".join(f"{count} {state}" for state, count in summary.states.items())
    hosts = f"{len(summary.hosts)} host{'s' * (len(summary.hosts) != 1)}"
    lines = [
        f"{sum(summary.states.values())} workers on {hosts}: {states}" + (f"; free places: {free}" if free else "")
    ]
    if passes := summary.pass_ms:
        lines.append("pass: " + ", ".join(f"{name} {ms:,.1f} ms" for name, ms in passes.items()))
    return lines


def outlier_rows(summary: HostSummary) -> list[tuple[str, ...]]:
    """Return rows for the worst hosts of each problem, and one that counts the others, so that no problem is hidden."""
    rows: list[tuple[str, ...]] = []
    for problem, group in groupby(summary.outliers, key=lambda outliers: outliers.problem):
        found = [*group]
        shown = len(found) if len(found) <= ROWS_PER_PROBLEM + 1 else ROWS_PER_PROBLEM
        rows += [(problem, one.host, one.slots, one.detail) for one in found[:shown]]
        if rest := found[shown:]:
            rows.append((problem, f"{len(rest)} more hosts", f"{sum(len(one.workers) for one in rest)} workers", ""))
    return rows


def host_rows(summary: HostSummary) -> list[tuple[object, ...]]:
    """Return rows for the first hosts, which are those with the most urgent problems."""
    return [
        (
            *(host.name, host.slots, f"{host.members} of {host.workers}", host.step),
            f"{host.pass_ms:,.1f} ms" if host.pass_ms else "",
            ", ".join(f"{count} {problem}" for problem, count in host.problems.items()),
        )
        for host in summary.hosts[:HOSTS_SHOWN]
    ]


def footer(summary: HostSummary) -> str:
    """Return the line that counts the hosts without a row, and names the options that show more."""
    rest = summary.hosts[HOSTS_SHOWN:]
    troubled = sum(bool(host.problems) for host in rest)
    more = f"and {len(rest)} more, {troubled or 'none'} with a problem; " if rest else ""
    return f"{more}--host NAME shows a host's workers, --all every worker"

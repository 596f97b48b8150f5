"""The tables of workers, coordinators, shards and embedding tables, and in a large job those of hosts and outliers."""

from collections import Counter
from typing import Final
from urllib.parse import quote

from orch_dashboard_panel.pages.content import history, lines, markup
from orch_dashboard_panel.pages.content.colors import of_process
from orch_dashboard_panel.pages.content.job_view import (
    JobView,
    Missing,
    current,
    no_script_data_reason,
    no_workers_reason,
    shared,
)
from orch_dashboard_panel.pages.content.markup import (
    CaptionedHtml,
    Html,
    bold,
    colored,
    dim,
    el,
    join,
    link,
    number,
    row,
    table,
    tag,
)
from orch_dashboard_panel.pages.content.units import DASH, count, format_duration, natural, percent, size
from orch_runtime.api.status import WorkerRow

HUES: Final = {"member": "ok", "leader": "leader", "follower": "text", "gone": "bad", "silent": "warn"}
HUES.update(starting="info", ready="info", leaving="warn", unreachable="bad")
PROBLEM_HUES: Final = {"dead": "bad", "cut off": "bad", "joining": "info", "leaving": "info"}
ANSWERS: Final = {True: colored("yes", "ok"), False: colored("no", "bad"), None: colored(DASH, "dim")}

HOLDER_HEADS = "process|host|rows|memory|sent per step|received per step|missing copies"
ABOUT_HOLDERS = "memory includes the optimizer's state"
ABOUT_MISSING_COPIES = (
    "copies are missing: if the last holder of a block dies, the job loses the steps since its checkpoint"
)


@shared
def shown_workers(job: JobView) -> list[WorkerRow]:
    """Return the workers to list in the Workers table. With more than 64, list only those of the selected host."""
    found = [] if job.is_over else job.status.get("workers") or []
    host = job.is_large and _chosen_host(job)
    return [one for one in found if one["host"] == host] if job.is_large else found


@shared
def workers(job: JobView) -> CaptionedHtml:
    ages = {line.labels.get("orch_worker"): line.y[-1] for line in current(job, "orch.worker.heartbeat.age")}
    owns = any(worker.get("owned_bytes") and not worker.get("blocks") for worker in shown_workers(job))
    rows = []
    for one in shown_workers(job):
        state = "silent" if one["state"] == "member" and one["id"] in history.silent_since(job) else one["state"]
        step = one.get("step")
        pids = [one.get("pid") or DASH, *(one.get("other_pids") or ())]
        behind = None if step is None else max(0, (job.status.get("step") or 0) - step)
        cells = [" ".join(map(str, pids)), count(step), count(behind)]
        cells += [f"{one['pass_ms']:.1f} ms" if one.get("pass_ms") else DASH]
        cells += [f"{(one.get('owned_bytes') or 0) / 1e6:.1f} MB"] * owns
        cells += [format_duration(ages.get(one["id"]))] * (not job.is_large)
        name = join(bold(one["id"]), bool(one.get("pid")) and link("a.replay", f"stacks/{one['id']}", "Stack"))
        rows.append(row(name, _state(state), dim(one["host"]), *map(number, cells), dim(one.get("doing"))))
    note = f"of {_chosen_host(job)}; click another host to see its workers" if job.is_large else ""
    if job.status.get("stale"):
        age_s = job.status.get("age_s")
        note = (
            f"no leader answers; {'their age is unknown' if age_s is None else f'as of {format_duration(age_s)} ago'}"
        )
    heads = f"worker|state|host|pid|step|behind|pass|{'owns|' * owns}{'last heard|' * (not job.is_large)}doing"
    return CaptionedHtml(table(heads, rows, no_workers_reason(job)), note)


@shared
def coordinators(job: JobView) -> Html:
    if job.is_over:
        raise Missing("The job is over: its coordinators have ended.")
    terms = {lines.process(line.labels): line.y[-1] for line in current(job, "orch.raft.term")}
    quorum = {lines.process(line.labels): bool(line.y[-1]) for line in current(job, "orch.raft.quorum")}
    partitioned = {end for one in job.fetch("reach")["partitions"] if one["healed_s"] is None for end in one["ends"]}
    rows = []
    for one in job.status.get("coordinators") or ():
        name = one["id"]
        role = one["role"]
        if role == "unreachable":  # its last metrics describe a process that may be dead
            terms.pop(name, None)
            quorum.pop(name, None)
        lag = count(_lag(job, name) if name in quorum else None)
        behind = number(lag, title="log entries that the leader has committed and this coordinator has not")
        majority = el("td", ANSWERS[quorum.get(name)], title="whether it can reach a majority of the coordinators")
        answers = ANSWERS[
            False if name in partitioned or role == "unreachable" else None if role == "unknown" else True
        ]
        where = dim(one.get("address")), number(one.get("pid") or DASH)
        rows.append(row(bold(name), _state(role), number(count(terms.get(name))), behind, majority, answers, *where))
    heads = "coordinator|role|term|behind|majority|answers|address|pid"
    return table(heads, rows, "The job has not reported any coordinators yet.")


def _lag(job: JobView, name: str) -> float | None:
    """Return how many log entries a coordinator was behind the leader at the time of its latest report."""
    commits = {line.label: line for line in lines.merged(job.metric("orch.raft.commit.index"), lines.process)}
    leader_id = job.status.get("leader", "")
    leader = None if leader_id is None else commits.get(leader_id)
    own = commits.get(name)
    if leader is None or own is None or leader.x[0] > own.x[-1]:
        return None
    return max(0.0, float(leader.y[leader.x <= own.x[-1]][-1] - own.y[-1]))


@shared
def shards(job: JobView) -> CaptionedHtml:
    if not (owners := sorted((shard, one["id"]) for one in shown_workers(job) for shard in one.get("shards") or ())):
        raise Missing(
            no_workers_reason(job, no_script_data_reason(job, "shards", "No worker has reported its shards yet."))
        )
    counts = Counter(who for _, who in owners)
    colors = {who: of_process(who) for who in sorted(counts, key=natural)}
    cells = [el("span.number", n, style=f"--c:{colors[who]}", title=f"shard {n}: {who}") for n, who in owners]
    keys = [el("span", markup.swatch(color), f"{who}: {counts[who]}") for who, color in colors.items()]
    return CaptionedHtml(join(el("div.grid", *cells), el("div.legend", *keys)), "on the chosen host" * job.is_large)


@shared
def outliers(job: JobView) -> CaptionedHtml | None:
    if not job.is_large:
        return None
    summary = job.fetch("hosts")
    rows = [
        row(_problem(x["problem"]), _link(x["host"]), bold(x["slots"]), dim(x["detail"])) for x in summary["outliers"]
    ]
    absent = no_workers_reason(job, "No worker is dead, joining, slow or often restarted.")
    note = ", ".join(f"{count(total)} {state}" for state, total in summary["states"].items())
    return CaptionedHtml(table("problem|host|workers|detail", rows, absent), note)


@shared
def hosts(job: JobView) -> CaptionedHtml | None:
    if not job.is_large:
        return None
    summary = job.fetch("hosts")
    rows = []
    for one in summary["hosts"]:
        cells = [
            f"{one['members']}/{one['workers']}",
            format_duration(one["pass_ms"] / 1000) if one["pass_ms"] else DASH,
        ]
        cells += [percent(one["metrics"].get(f"system.{name}.utilization")) for name in ("cpu", "memory")]
        cells += [size(one["metrics"].get("hw.gpu.memory.usage"))]
        problems = join(*(_problem(word, f"{total} ") for word, total in one["problems"].items()))
        kind = "chosen" * (one["name"] == _chosen_host(job))
        rows.append(row(bold(_link(one["name"])), dim(one["slots"]), *map(number, cells), problems, kind=kind))
    passes = ", ".join(f"{word} {format_duration(ms / 1000)}" for word, ms in summary["pass_ms"].items())
    body = table("host|slots|members|longest pass|CPU|memory|fullest GPU|problems", rows, no_workers_reason(job))
    return CaptionedHtml(body, f"{len(rows)}, problems first{passes and f'; pass: {passes}'}")


@shared
def holders(job: JobView) -> CaptionedHtml | None:
    """Return each process's rows, memory, traffic and missing copies, or None in a job without embedding tables."""
    rows = []
    note = ABOUT_HOLDERS
    for worker in shown_workers(job):
        if not (blocks := worker.get("blocks")):
            continue
        sizes = (worker.get("owned_bytes"), blocks["bytes_sent"], blocks["bytes_received"])
        missing = count(blocks["missing_copies"])
        if blocks["missing_copies"]:
            missing = tag(f"{missing} missing", "bad")
            note = ABOUT_MISSING_COPIES
        cells = (count(blocks["rows"]), *map(size, sizes), missing)
        rows.append(row(bold(worker["id"]), dim(worker["host"]), *map(number, cells)))
    if not rows:
        return None
    return CaptionedHtml(table(HOLDER_HEADS, rows), f"on the chosen host; {note}" if job.is_large else note)


def _chosen_host(job: JobView) -> str:
    """Return the host named in the page's URL. The default is the host with the most urgent problem."""
    return job.choice or next((str(host["name"]) for host in job.fetch("hosts")["hosts"]), "")


def _state(word: str) -> Html:
    return colored(word, HUES.get(word, "dim"))


def _problem(word: str, before: str = "") -> Html:
    return tag(before + word, PROBLEM_HUES.get(word, "warn"))


def _link(host: str) -> Html:
    return markup.link("a.host", f"cluster/{quote(host, safe='')}", host or "no host")

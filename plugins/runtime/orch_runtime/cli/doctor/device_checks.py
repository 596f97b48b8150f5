"""The checks of `orch doctor` that need PyTorch. They run in another process, because a broken device may hang it."""

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Iterator, Sequence
from typing import IO, Any

from orch_runtime.cli.doctor.finding import Finding, Level, size
from orch_runtime.frontend.options import run_checks
from orch_runtime.local import old_driver

IMPORT_S = 120.0  # PyTorch may be on a slow network file system
RESET = "reset it (nvidia-smi --gpu-reset) or reboot, and read the kernel's messages: dmesg | grep -i xid"

Report = dict[str, Any]


def devices(modules: Sequence[str], timeout_s: float) -> Iterator[Finding]:
    """Check PyTorch and each accelerator, and yield the results for `orch doctor`.

    The last result says how workers on this host would exchange gradients. `modules` names Python modules to import
    first, because some accelerators need an extra package. `timeout_s` limits the wait for each check, because a device
    driver may hang.
    """
    with tempfile.TemporaryFile() as errors, contextlib.closing(_probe(modules, timeout_s, errors)) as reports:
        if (torch := next(reports, None)) is None:
            errors.seek(0)
            why = (errors.read().decode(errors="replace").strip().splitlines() or ["the import has not ended"])[-1]
            remedy = f"make this work: {sys.executable} -c 'import {', '.join(['torch', *modules])}'"
            yield Finding("pytorch", why, Level.PROBLEM, remedy)
            return
        built = " ".join(filter(None, (torch["kind"] or "CPUs", torch["platform"])))
        yield Finding("pytorch", f"{torch['version']}, built for {built}", facts=torch)
        if (listed := next(reports, None)) is None:
            yield Finding("devices", f"the driver has not listed them within {timeout_s:g} s", Level.PROBLEM, RESET)
            return
        by_device = {report["name"]: report for report in reports}
    yield from _count(torch["kind"], listed["names"])
    yield from (_device(name, by_device.get(name), timeout_s) for name in listed["names"])
    if len({report["model"] for report in by_device.values() if not report["problem"]}) > 1:
        text = "they are of different models, and the workers of a job need the same one"
        yield Finding("devices", text, Level.WARNING, "select equal ones with CUDA_VISIBLE_DEVICES")
    details = {name: listed[name] for name in ("transport", "why")}
    yield Finding("transport", f"{listed['transport']}: {listed['why']}", facts=details)


def _count(kind: str | None, names: Sequence[str]) -> Iterator[Finding]:
    """Yield a result for `orch doctor` if PyTorch sees no accelerator, or fewer GPUs than the kernel reports."""
    present = run_checks.gpus()
    details = {"usable": len(names), "present": present}
    if present > len(names):
        text = f"this host shows {present} GPUs, but PyTorch can use {len(names)}"
        remedy = f"check that the driver fits this PyTorch; if a GPU is missing, {RESET}"
        yield Finding("devices", text, Level.PROBLEM, remedy if kind else "install a PyTorch for GPUs", details)
    elif not names:
        yield Finding("devices", "no accelerator, so workers train on the CPU", facts=details)


def _device(name: str, report: Report | None, timeout_s: float) -> Finding:
    if report is None:
        problem = f"its check has crashed, or has not ended within {timeout_s:g} s"
        report = {"name": name, "uuid": "", "model": None, "memory_bytes": None, "problem": problem}
    if explained := old_driver.explain(report["problem"]):
        return Finding(f"device {name}", explained[0], Level.PROBLEM, explained[1], report)
    if report["problem"]:
        remedy = f"{RESET}; until then jobs train without it"
        return Finding(f"device {name}", report["problem"], Level.PROBLEM, remedy, report)
    about = filter(None, (report["model"], report["memory_bytes"] and size(report["memory_bytes"]), "works"))
    return Finding(f"device {name}", ", ".join(about), facts=report)


def _probe(modules: Sequence[str], timeout_s: float, errors: IO[bytes]) -> Generator[Report]:
    """Test this host's devices in a subprocess, and yield each JSON report that it prints.

    The subprocess runs :mod:`orch_runtime.worker.devices.device_probe`. It is killed if a report takes too long.
    """
    command = [sys.executable, "-P", "-m", "orch_runtime.worker.devices.device_probe", *modules]
    probe = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors, start_new_session=True
    )
    assert probe.stdout is not None
    rest = b""
    until = time.monotonic() + IMPORT_S
    try:
        while select.select([probe.stdout], [], [], max(0.0, until - time.monotonic()))[0]:
            if not (data := os.read(probe.stdout.fileno(), 65536)):
                break
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                if line.startswith(b'{"part": '):  # libraries may print, too
                    until = time.monotonic() + timeout_s
                    yield {name: value for name, value in json.loads(line).items() if name != "part"}
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(probe.pid, signal.SIGKILL)
        probe.stdout.close()
        probe.wait()  # only its forks call the driver, in which a process may be unkillable

"""The command line of the dashboard process: `python -m orch_dashboard_panel --job-folder .orch/JOB`."""

import argparse
import asyncio
import json
import logging
import os
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from orch_core.contracts.errors import ConfigurationError
from orch_dashboard_panel.pages_process import PagesProcess
from orch_dashboard_panel.process import PORT

LOG = "dashboard.log"
LOG_FORMAT = "%(asctime)s %(levelname)s %(name)s %(message)s"
FAILED = 1


def main(argv: Sequence[str] | None = None) -> int:
    args = _parser().parse_args(argv)
    with ExitStack() as started:
        pages = None
        if args.all_jobs:
            with suppress(OSError):  # the first visit tries again, and reports the error
                pages = started.enter_context(closing(PagesProcess(args.job_folder, reads_ahead=True)))
        return _run(args, pages)


def _run(args: argparse.Namespace, pages: PagesProcess | None) -> int:
    """Serve the dashboard and return the exit code.

    `pages` is the Panel server process, which renders the web pages, or None if it has not been started. The slow
    imports are inside this function so that they overlap with that process's startup.
    """
    ends_with = os.getppid() if args.until_stdin_closes else 0
    from orch_dashboard_panel.job_client import JobError
    from orch_dashboard_panel.server import (
        ServeError,
        Settings,
        end_with_signals,
        existing,
        serve,
        set_when_stdin_closes,
    )
    from orch_dashboard_panel.sqlite_storage import HistoryError

    async def until_ended() -> None:
        ended = asyncio.Event()
        # `orch dashboard` and stand-ins end when they are asked to, and a job's own dashboard may linger.
        orphaned = ended if args.all_jobs or args.stand_in else asyncio.Event()
        end_with_signals(ended)
        if args.until_stdin_closes:
            set_when_stdin_closes(orphaned)
        await serve(settings, lambda addresses: _announce(asdict(addresses), args.announce_fd), ended, pages, orphaned)

    page = args.job_folder, args.host, args.port, args.rules, args.insecure, args.url
    settings = Settings(*page, receive_at=args.receive_at, stands_in=args.stand_in, ends_with=ends_with)
    running = existing(args.job_folder) if args.job_folder.is_dir() else None
    if running is not None:
        _announce(asdict(running), args.announce_fd)
        return 0
    _log_to(args.job_folder)
    try:
        asyncio.run(until_ended())
    except (JobError, HistoryError, ServeError, ConfigurationError) as error:
        logging.getLogger(__name__).exception("event=failed")
        _announce({"error": str(error)}, args.announce_fd)
        return FAILED
    return 0


def _announce(message: dict[str, Any], descriptor: int | None) -> None:
    """Write the dashboard's addresses, or an error, as one line of JSON to `descriptor` (None: to stdout)."""
    line = json.dumps(message)
    if descriptor is None:
        print(line, flush=True)
        return
    with os.fdopen(descriptor, "w") as pipe:
        pipe.write(line + "\n")


def _log_to(folder: Path) -> None:
    if folder.is_dir():
        logging.basicConfig(filename=folder / LOG, level=logging.INFO, format=LOG_FORMAT)
    logging.getLogger("uvicorn").setLevel(logging.WARNING)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("orch_dashboard_panel", description=__doc__)
    parser.add_argument("--job-folder", type=Path, required=True)
    parser.add_argument("--host", default="127.0.0.1", help="address to listen on")
    parser.add_argument("--url", default="", help="where a proxy shows the page to others")
    parser.add_argument(
        "--port", type=int, default=PORT, choices=range(65_536), metavar="PORT", help="or the next free one; 0: any"
    )
    parser.add_argument(
        "--rules", type=Path, help="alert rules; default: alerts.yaml in the job's folder, or beside it"
    )
    parser.add_argument(
        "--insecure", action="store_true", help="receive telemetry at that address, too, without encryption"
    )
    parser.add_argument(
        "--receive-at", default="", metavar="ADDRESS", help="the address at which the job's other hosts reach this one"
    )
    parser.add_argument("--stand-in", action="store_true", help="replace the dashboard of the submitting host")
    parser.add_argument("--all-jobs", action="store_true", help="prepare the Runs page for all jobs at once")
    parser.add_argument(
        "--announce-fd", type=int, help="where to write the addresses, one line of JSON; default: stdout"
    )
    parser.add_argument(
        "--until-stdin-closes", action="store_true", help="end when the process that started this one ends"
    )
    return parser


if __name__ == "__main__":
    sys.exit(main())

"""The `orch` command, which dispatches to a subcommand and turns its errors into one sentence and an exit code.

A subcommand's module is imported only when it is used, because `orch --help` must take less than 200 ms of CPU time.
Each such module defines ``command``, whose callback returns the exit code (None means 0). Plugins add subcommands
through the ``orch_make_command`` hook, but cannot replace a built-in one.
"""

import errno
import os
import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any

import click

from orch_core import __version__
from orch_core.cli import container_init
from orch_core.contracts.errors import ConfigurationError, OrchError

SUBCOMMANDS: Mapping[str, tuple[str, str]] = {  # name -> (module, summary in `orch --help`)
    "run": ("orch_core.cli.commands.run", "Train a script on several workers, here or on other hosts."),
    "attach": ("orch_core.cli.commands.attach", "Show a job on other hosts again, after --detach or a reboot."),
    "status": ("orch_core.cli.commands.status", "Show how a job is doing."),
    "scale": ("orch_core.cli.commands.scale", "Change the number of workers while a job runs."),
    "drain": ("orch_core.cli.commands.drain", "Remove a worker without pausing the others."),
    "evict": ("orch_core.cli.commands.evict", "Declare an unreachable worker dead, or a coordinator's disk lost."),
    "stop": ("orch_core.cli.commands.stop", "End a job after its current step."),
    "logs": ("orch_core.cli.commands.logs", "Show what workers have printed."),
    "checkpoint": ("orch_core.cli.commands.checkpoint", "List, verify, export, delete or request checkpoints."),
    "dashboard": ("orch_core.cli.commands.dashboard", "Serve a live web page for a job."),
    "alerts": ("orch_core.cli.commands.alerts_check", "Check a file of alert rules."),
    "coordinator": ("orch_core.cli.commands.coordinator", "Run one coordinator of a multi-host job."),
    "agent": ("orch_core.cli.commands.agent", "Run workers of a multi-host job on this host."),
    "worker": ("orch_core.cli.commands.worker", "Run a single worker of a multi-host job, for batch schedulers."),
    "doctor": ("orch_core.cli.commands.doctor", "Check this host's PyTorch, devices, limits and plugins."),
    "plugins": ("orch_core.cli.commands.plugins", "List the installed plugins, or create and check your own."),
}
FAILED, USAGE, INTERRUPTED = 1, 2, 130


class LazyGroup(click.Group):
    """A click group that imports each subcommand on first use."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*SUBCOMMANDS, *_plugin_subcommands()]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in SUBCOMMANDS:
            return _plugin_command(cmd_name)
        command: click.Command = import_module(SUBCOMMANDS[cmd_name][0]).command
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl(
                [(subcommand, about) for subcommand, (_, about) in SUBCOMMANDS.items()]
                + [*_plugin_subcommands().items()]
            )


def _plugin_subcommands() -> dict[str, str]:
    """Return the subcommands of installed plugins, each with its package's description, without importing them."""
    from importlib.metadata import entry_points

    found = sorted(entry_points(group="orch.command"), key=lambda entry: entry.name)
    return {
        entry.name: _sentence(str(entry.dist.metadata.json.get("summary", ""))) + "." if entry.dist else ""
        for entry in found
        if entry.name not in SUBCOMMANDS
    }


def _plugin_command(subcommand: str) -> click.Command | None:
    """Load a plugin's subcommand, or return None if the name is unknown.

    Raises PluginError if loading fails, or if the subcommand belongs to one of orch's plugins that is not installed.
    """
    from orch_core import extras, plugins

    if subcommand in _plugin_subcommands() or ("command", subcommand) in extras.EXTRAS:
        return plugins.installed().make_command(subcommand)
    return None


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120})
@click.version_option(__version__, "--version", "-V", prog_name="orch", message="%(prog)s %(version)s")
def orch() -> None:
    """Train PyTorch models on machines that fail.

    orch run --workers 3 train.py
    """


def main(argv: Sequence[str] | None = None) -> None:
    """Run the command line and exit with 0 (success), 1 (failure), 2 (usage or configuration) or 130 (interrupted)."""
    if os.getpid() == 1:
        container_init.fork_under_init()
    sys.exit(_run(list(sys.argv[1:] if argv is None else argv)))


def _run(argv: list[str]) -> int:
    if sys.platform != "linux":
        return _complain("orch runs on Linux only", USAGE)
    try:
        return _exit_code(orch.main(args=argv, prog_name="orch", standalone_mode=False, obj=tuple(argv)))
    except click.exceptions.NoArgsIsHelpError as error:
        error.show()
        return USAGE
    except click.UsageError as error:
        where = error.ctx.command_path if error.ctx else "orch"
        return _complain(f"{_sentence(error.format_message())} (see {where} --help)", USAGE)
    except click.ClickException as error:
        return _complain(error.format_message(), error.exit_code)
    except ConfigurationError as error:
        return _complain(str(error), USAGE)
    except OrchError as error:
        return _complain(str(error), FAILED)
    except (click.Abort, KeyboardInterrupt):
        return INTERRUPTED
    except BrokenPipeError as error:  # `orch logs | head`
        _silence_stdout()
        return FAILED if error.errno == errno.EPIPE else USAGE


def _exit_code(returned: Any) -> int:
    return returned if isinstance(returned, int) else 0


def _complain(sentence: str, code: int) -> int:
    click.echo(f"orch: {sentence}", err=True)
    return code


def _sentence(text: str) -> str:
    return text.strip().rstrip(".")


def _silence_stdout() -> None:
    """Redirect stdout to /dev/null after a broken pipe, so that the flush at exit does not raise again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


if __name__ == "__main__":
    main()

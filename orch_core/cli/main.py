"""The `orch` command, which dispatches to a subcommand and turns its errors into one sentence and an exit code.

Every subcommand but `orch plugins` comes from a plugin's ``orch_make_command`` hook, and is imported only when it is
used, because `orch --help` must take less than 200 ms of CPU time. A subcommand returns its exit code, or None for 0.
"""

import errno
import glob
import os
import pkgutil
import re
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress

import click

from orch_core import __version__
from orch_core.cli import container_init
from orch_core.cli.exit_timer import limiting_exit
from orch_core.cli.help_groups import help_all_option, write_groups
from orch_core.contracts.errors import ConfigurationError, OrchError

PLUGINS = {"plugins": "List the installed plugins, or create and check your own."}
GROUPS = {
    "Commands": "run torchrun check resume status logs dashboard stop demo",
    "Inspect": "attach history jobs stacks replay",
    "Change a job": "scale update checkpoint drain evict restore",
    "Set up": "doctor plugins alerts",
    "Start by hand": "coordinator agent worker",
}
FAILED = 1
USAGE = 2
INTERRUPTED = 130


class LazyGroup(click.Group):
    """A click group that loads each subcommand from a plugin when the subcommand is used."""

    prefix = ""  # of the entry points' names: `orch plugins new` has the entry point "plugins.new"

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*subcommands(self.prefix)]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Load a subcommand, or return None if its name is unknown.

        Raises PluginError if loading fails, or if the subcommand is one of orch's own but its plugin is not installed.
        """
        from orch_core import extras, plugins

        name = f"{self.prefix}{cmd_name}"
        if name in PLUGINS:
            from orch_core.cli.plugins import make_command  # like every subcommand, only when it is used

            return make_command(_PluginCommands)
        registry = plugins.installed()
        if cmd_name in self.commands and not registry.has("command", name):
            return self.commands[cmd_name]
        if "." not in cmd_name:
            registry.require([("command", name)], extras.USED_BY_COMMAND.get(name, ()))
        elif cmd_name.endswith(".py") and not self.prefix and not ctx.resilient_parsing:
            ctx.fail(f"{cmd_name} is not a command: to train with this script, use `orch run {shlex.quote(cmd_name)}`")
        return registry.make_command(name) if registry.has("command", name) and "." not in cmd_name else None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        rows = {self.prefix + name: (name, text) for name, text in subcommands(self.prefix).items()}
        write_groups(ctx, formatter, rows, GROUPS)


class _PluginCommands(LazyGroup):
    prefix = "plugins."


def subcommands(prefix: str = "") -> dict[str, str]:
    """Return the summaries of the installed subcommands whose names start with `prefix`, without importing them."""
    declared = list(_entry_points())
    summaries = dict[str, str]()
    for group, _, target, _ in declared:
        if group == "orch.help":
            summaries |= pkgutil.resolve_name(target)
    summaries |= PLUGINS
    for group, name, _, folder in sorted(declared):
        if group == "orch.command" and name not in summaries:
            metadata = "".join(map(_read, (f"{folder}/METADATA", f"{folder}/PKG-INFO")))
            summaries[name] = f"{_strip_period(''.join(re.findall('(?m)^Summary: (.*)', metadata)[:1]))}."
    named = {name.removeprefix(prefix): text for name, text in summaries.items() if name.startswith(prefix)}
    return {name: text for name, text in named.items() if "." not in name}


def _entry_points() -> Iterator[tuple[str, str, str, str]]:
    """Yield the group, name, target and metadata folder of each installed entry point in orch's groups.

    This function reads the files directly, because `importlib.metadata` would double the time of `orch --help`.
    """
    for path in sys.path:
        for folder in glob.glob(f"{glob.escape(path or '.')}/*-info"):
            for group, lines in re.findall(r"(?m)^\[(orch\.\w+)\]([^[]*)", _read(f"{folder}/entry_points.txt")):
                for name, target in re.findall(r"(?m)^([^#=\s]+)\s*=\s*(\S+)", lines):
                    yield group, name, target, folder


def _read(file: str) -> str:
    with suppress(OSError), open(file, encoding="utf-8", errors="replace") as opened:
        return opened.read()
    return ""


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120})
@click.version_option(__version__, "--version", "-V", prog_name="orch", message="%(prog)s %(version)s")
@help_all_option
def orch() -> None:
    """Train PyTorch models on machines that fail.

    Example: orch run --workers 3 train.py
    """


@orch.command("help", hidden=True)
@click.argument("words", metavar="[COMMAND]", nargs=-1)
def _help(words: tuple[str, ...]) -> int:
    """Show the help of orch, or of a command."""
    return _run([*words, "--help"])


def main(argv: Sequence[str] | None = None) -> None:
    """Run the command line and exit with 0 (success), 1 (failure), 2 (usage or configuration) or 130 (interrupted)."""
    if os.getpid() == 1:
        container_init.fork_under_init()
    sys.exit(_run(list(sys.argv[1:] if argv is None else argv)))


def _run(argv: list[str]) -> int:
    if sys.platform != "linux":
        return _report_error("orch runs on Linux only", USAGE)
    try:
        returned = orch.main(args=argv, prog_name="orch", standalone_mode=False, obj=tuple(argv))
        return returned if isinstance(returned, int) else 0
    except click.exceptions.NoArgsIsHelpError as error:
        error.show()
        return USAGE
    except click.UsageError as error:
        where = error.ctx.command_path if error.ctx else "orch"
        return _report_error(f"{_strip_period(error.format_message())} (see {where} --help)", USAGE)
    except click.ClickException as error:
        return _report_error(error.format_message(), error.exit_code)
    except ConfigurationError as error:
        return _report_error(str(error), USAGE)
    except OrchError as error:
        return _report_error(str(error), FAILED)
    except click.Abort, KeyboardInterrupt:
        return INTERRUPTED
    except BrokenPipeError as error:  # `orch logs | head`
        _silence_stdout()
        return FAILED if error.errno == errno.EPIPE else USAGE


def _report_error(sentence: str, code: int) -> int:
    click.echo(f"orch: {sentence}", err=True)
    return code


def _strip_period(text: str) -> str:
    return re.sub(r"(?<!\.)\.$", "", text.strip())  # a final "..." stands for a hidden value


def _silence_stdout() -> None:
    """Redirect stdout to /dev/null after a broken pipe, so that the flush at exit does not raise again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


if __name__ == "__main__":
    with limiting_exit():
        main()

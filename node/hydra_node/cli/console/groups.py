"""Makes a command of a function.

    def create(request: JobRequest, dry_run: Annotated[bool, typer.Option()], client: Client, output: Output): ...

A parameter whose type is an `Options` class stands for the flags of its fields, and any other is left to Typer.
Every command also accepts `--json`, `--yes` and the connection options. It receives them, if it needs them, as the
parameters named `output` and `client`.
"""

import copy
import functools
import inspect
from collections.abc import Callable
from concurrent.futures import CancelledError
from inspect import Parameter
from typing import Any, TypeVar, get_args, get_type_hints

import typer
from typer.core import TyperGroup, TyperOption

from hydra_node.cli.console.flags import FlagsOf, build
from hydra_node.cli.console.help import SHARED, BriefHelpCommand, HelpAllOption
from hydra_node.cli.console.output import Output, stop_spinner
from hydra_node.errors import HydraError
from hydra_node.session.config import Config
from hydra_node.system.options import Options

INTERRUPTED = 130
Command = TypeVar("Command", bound=Callable[..., Any])

WITH_ANNOUNCE = FlagsOf(Config)
"""Annotates the `client` of a trainer or validator, whose stake lets it publish its address on chain."""
_CONNECTION = FlagsOf(Config, without=["announce"])
_OUTPUT = FlagsOf(Output)


class Group(TyperGroup):
    """A group of commands that also accepts the options of every command before the command's name."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        shared = {flag: each for each in (*_CONNECTION.options(), *_OUTPUT.options()) for flag in each.declarations}
        count = 0
        while count < len(args) and (option := shared.get(args[count].partition("=")[0])):
            value_follows = option.kind is not bool and "=" not in args[count]
            count += 2 if value_follows else 1
        leading, rest = args[:count], args[count:]
        if rest and not rest[0].startswith("-"):  # otherwise no command runs, as with --help
            rest[1:1] = leading
        return super().parse_args(ctx, rest)


class StrictCommand(BriefHelpCommand):
    """Refuses an option that is given twice with different values, of which typer would silently keep the last."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        single = [each for each in self.params if isinstance(each, TyperOption) and not each.multiple]
        parser = self.make_parser(ctx)
        for option in single:
            repeatable = copy.copy(option)
            repeatable.multiple = True
            repeatable.add_to_parser(parser, ctx)
        given, _, _ = parser.parse_args(list(args))
        for option in single:
            if len(set(given.get(str(option.name), ()))) > 1 and not ctx.resilient_parsing:
                # The values are not shown, because a URL may contain an API key.
                names = " / ".join([*option.opts, *option.secondary_opts])
                ctx.fail(f"{names} is given more than once, but takes only one value; remove the others")
        return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        """Run the command. After Ctrl-C, SIGTERM or `volunteer stop`, it cleans up and exits with 130."""
        try:
            return super().invoke(ctx)
        except (KeyboardInterrupt, CancelledError):
            raise SystemExit(INTERRUPTED) from None
        except HydraError as error:
            _spell_as_given(error, ctx)
            raise
        finally:
            stop_spinner()


def _spell_as_given(error: HydraError, context: Any) -> None:
    """Make an error name flags, except for the options that came from the command's `--file`."""
    error.respell({})
    with_flags = str(error)
    from_file = [
        each.opts[0] for each in context.command.params if context.get_parameter_source(each.name).name == "DEFAULT_MAP"
    ]
    error.respell({flag: flag.removeprefix("--") for flag in from_file})
    if str(error) != with_flags:
        error.what = f"{context.params['file']}: {error.what}"


class Commands(typer.Typer):
    """A set of commands whose parameters may be `Options` classes."""

    def command(self, name: str | None = None, **settings: Any) -> Callable[[Command], Command]:
        """Return a decorator that registers a function as a command, and leaves the function unchanged."""
        settings.setdefault("cls", StrictCommand)
        register = super().command(name, **settings)

        def decorate(function: Command) -> Command:
            register(_with_flags(function))
            return function

        return decorate


def _flags_of(hint: Any) -> FlagsOf | None:
    if inspect.isclass(hint) and issubclass(hint, Options):
        return FlagsOf(hint)
    return next((each for each in get_args(hint) if isinstance(each, FlagsOf)), None)


def _open_client(given: dict[str, Any], output: Output) -> object:
    from hydra_node.client.client import Client  # which the list of commands should not wait for

    config = Config.load(**{name: value for name, value in given.items() if value})
    return Client(config, on_event=output.report, confirm=output.confirm)


def _with_flags(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function for Typer, which takes one parameter for each flag and calls `function`."""
    hints = get_type_hints(function, include_extras=True)
    connection = _flags_of(hints.get("client")) or _CONNECTION
    own = [each for each in inspect.signature(function).parameters.values() if each.name not in ("client", "output")]

    parameters = []
    for each in own:
        if flags := _flags_of(hints[each.name]):
            parameters += flags.parameters()
        else:
            parameters.append(each.replace(kind=Parameter.KEYWORD_ONLY, annotation=hints[each.name]))
    parameters += _OUTPUT.parameters(SHARED) + connection.parameters(SHARED)
    parameters.append(Parameter("help_all", Parameter.KEYWORD_ONLY, default=False, annotation=HelpAllOption))

    @functools.wraps(function)
    def expanded(**values: Any) -> Any:
        arguments = {}
        for each in own:
            hint = hints[each.name]
            if flags := _flags_of(hint):
                given = flags.given(values)
                wants_instance = flags.owner in (hint, *get_args(hint))
                arguments[each.name] = build(flags.owner, given) if wants_instance else given
            else:
                arguments[each.name] = values[each.name]
        output = Output(**_OUTPUT.given(values))
        if "output" in hints:
            arguments["output"] = output
        if "client" in hints:
            arguments["client"] = _open_client(connection.given(values), output)
        return function(**arguments)

    # Typer reads both. The signature also rejects an option that a command declares twice.
    expanded.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    expanded.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return expanded

"""Make a Typer command of a function whose parameters may be whole `Options` dataclasses.

    def create(request: JobRequest, dry_run: Annotated[bool, typer.Option()], client: Client, output: Output): ...

A parameter whose type is an `Options` class stands for one flag per field, and any other parameter is left to Typer.
Every command also accepts `--json`, `--yes` and the connection options, such as `--wallet`. A function that needs them
declares the parameters `output` and `client`, and receives an `Output` and a `Client` that are built from them.
"""

import copy
import functools
import inspect
from collections.abc import Callable
from concurrent.futures import CancelledError
from inspect import Parameter
from typing import Any, get_args, get_type_hints

import typer
from typer.core import TyperGroup, TyperOption

from hydra_node.cli.console.flags import FlagsOf, build
from hydra_node.cli.console.help import SHARED, BriefHelpCommand, HelpAllOption
from hydra_node.cli.console.job_file import JobFile
from hydra_node.cli.console.output import Output, stop_spinner
from hydra_node.errors import HydraError
from hydra_node.session.config import SETTINGS, Config
from hydra_node.system.options import Options

INTERRUPTED = 130

WITH_ANNOUNCE = FlagsOf(Config)
"""Annotates a command's `client` parameter to add the flag `--announce`, which publishes the node's address on chain.
"""
_CONNECTION = FlagsOf(Config, without=["announce"])
_OUTPUT = FlagsOf(Output)


class Group(TyperGroup):
    """A group of commands that accepts shared options before a command too, as in `hydra-node --json job list`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Move any leading shared options behind the name of the command, and then parse the arguments as usual."""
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
    """A Typer command that gives helpful errors for repeated and misplaced options.

    It refuses an option that is given twice with different values, of which Typer would silently keep the last. If the
    user types a flag for something that can only be set in the configuration or in a job's TOML file, the error says
    how to set it. The Click context's `obj` must be the command's `JobFile`, which knows the keys of that file.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Fail with a usage error for a conflicting or misplaced option, and otherwise parse the arguments as usual."""
        if not ctx.resilient_parsing:
            self._explain_missing_flags(ctx, args)
        single = [each for each in self.params if isinstance(each, TyperOption) and not each.multiple]
        # A first pass treats every option as repeatable, which is the only way to see all of its values.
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

    def _explain_missing_flags(self, ctx: Any, args: list[str]) -> None:
        typed = {each.partition("=")[0] for each in args if each.startswith("--")}
        for flag in sorted(typed.difference(*(each.opts for each in self.params))):
            key = flag.removeprefix("--")
            setting = key.replace("-", "_")
            if key in ctx.obj.flagless:
                ctx.fail(f"{flag} is not a flag of this command; {ctx.obj.how_to_set(key)}")
            if setting in SETTINGS:
                ctx.fail(f"{flag} is not a flag of this command; see the setting {setting} in: hydra-node config show")

    def invoke(self, ctx: Any) -> Any:
        """Run the command. After Ctrl-C, SIGTERM or `volunteer stop`, it cleans up and exits with 130."""
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt, CancelledError:
            raise SystemExit(INTERRUPTED) from None
        finally:
            stop_spinner()


class Commands(typer.Typer):
    """A Typer application whose commands may take `Options` dataclasses, a `client` and an `output` as parameters."""

    def command[Command: Callable[..., Any]](
        self, name: str | None = None, **settings: Any
    ) -> Callable[[Command], Command]:
        """Return a decorator that registers a function as a command, and leaves the function unchanged."""
        register = super().command

        def decorate(function: Command) -> Command:
            keys = {"obj": _request_flags(function).job_file()}
            register(name, cls=StrictCommand, context_settings=keys, **settings)(_with_flags(function))
            return function

        return decorate


def _flags_of(hint: Any) -> FlagsOf | None:
    if inspect.isclass(hint) and issubclass(hint, Options):
        return FlagsOf(hint)
    return next((each for each in get_args(hint) if isinstance(each, FlagsOf)), None)


def _request_flags(function: Callable[..., Any]) -> FlagsOf:
    """Return the command-line options that the type of a command function's `request` parameter declares.

    A command without that parameter reads no job file, and gets only the options that control its output.
    """
    return _flags_of(get_type_hints(function, include_extras=True).get("request")) or _OUTPUT


def _open_client(given: dict[str, Any], output: Output, file: JobFile) -> object:
    from hydra_node.client.client import Client  # which the list of commands should not wait for

    config = Config.load(**{name: value for name, value in given.items() if value})
    return Client(config, on_event=functools.partial(file.report, listener=output.report), confirm=output.confirm)


def _typer_parameters(own: list[Parameter], hints: dict[str, Any], connection: FlagsOf) -> list[Parameter]:
    """Return a parameter for each argument and flag of a command, followed by those that every command has."""
    parameters = []
    for each in own:
        if flags := _flags_of(hints[each.name]):
            parameters += flags.parameters()
        else:
            parameters.append(each.replace(kind=Parameter.KEYWORD_ONLY, annotation=hints[each.name]))
    parameters += _OUTPUT.parameters(SHARED) + connection.parameters(SHARED)
    parameters.append(Parameter("help_all", Parameter.KEYWORD_ONLY, default=False, annotation=HelpAllOption))
    return parameters


def _with_flags(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function for Typer, which takes one parameter for each flag and calls `function`."""
    hints = get_type_hints(function, include_extras=True)
    connection = _flags_of(hints.get("client")) or _CONNECTION
    own = [each for each in inspect.signature(function).parameters.values() if each.name not in ("client", "output")]

    def call(values: dict[str, Any], file: JobFile) -> Any:
        output = Output(**_OUTPUT.given(values))
        arguments = {}
        for each in own:
            hint = hints[each.name]
            if flags := _flags_of(hint):
                given = flags.given(values)
                if flags.has_file:
                    given = file.merge(given, output.report)
                wants_instance = flags.owner in (hint, *get_args(hint))
                arguments[each.name] = build(flags.owner, given) if wants_instance else given
            else:
                arguments[each.name] = values[each.name]
        if "output" in hints:
            arguments["output"] = output
        if "client" in hints:
            arguments["client"] = _open_client(connection.given(values), output, file)
        return function(**arguments)

    @functools.wraps(function)
    def expanded(**values: Any) -> Any:
        file = _request_flags(function).job_file(values.get("file"))
        try:
            return call(values, file)
        except HydraError as error:
            file.respell_error(error)
            raise

    parameters = _typer_parameters(own, hints, connection)
    # Typer reads both. The signature also rejects an option that a command declares twice.
    expanded.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    expanded.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return expanded

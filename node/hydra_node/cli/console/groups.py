"""Option groups, which let commands share options that are declared once.

An option group is a dataclass. Each field that is annotated with a `typer.Option` is a command-line option, and any
other field keeps its default. A command offers all options of a group by taking a parameter of the group's type:

    def cancel(number: int, *, signer: SignerOptions, output: Output) -> None: ...

Groups extend each other, and a command takes the smallest that it needs, so it offers no option that it ignores.
"""

import copy
import dataclasses
import functools
import inspect
from collections.abc import Callable
from concurrent.futures import CancelledError
from typing import Annotated, Any, TypeVar, get_args, get_origin, get_type_hints

import typer
from typer.core import TyperOption

from hydra_node.cli.console.flags import FlagsOf, build
from hydra_node.cli.console.help import BriefHelpCommand, HelpAllOption
from hydra_node.cli.console.output import stop_spinner
from hydra_node.errors import HydraError
from hydra_node.system.options import Options

INTERRUPTED = 130
Command = TypeVar("Command", bound=Callable[..., Any])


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
    """A set of commands whose parameters may be option groups."""

    def command(self, name: str | None = None, **settings: Any) -> Callable[[Command], Command]:
        """Return a decorator that registers a function as a command, and leaves the function unchanged."""
        settings.setdefault("cls", StrictCommand)
        register = super().command(name, **settings)

        def decorate(function: Command) -> Command:
            register(_expand_groups(function))
            return function

        return decorate


def _options_of(group: type[Any]) -> dict[str, inspect.Parameter]:
    """Return the options of a group by field name, as the parameters that typer expects."""
    defaults = group()
    return {
        name: inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=getattr(defaults, name), annotation=hint)
        for name, hint in get_type_hints(group, include_extras=True).items()
        if get_origin(hint) is Annotated
    }


def _flags_of(hint: Any) -> FlagsOf | None:
    if inspect.isclass(hint) and issubclass(hint, Options):
        return FlagsOf(hint)
    return next((each for each in get_args(hint) if isinstance(each, FlagsOf)), None)


def _expand_groups(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that takes the options of each group in place of the group, and calls `function`."""
    hints = get_type_hints(function, include_extras=True)
    group_options: dict[str, dict[str, inspect.Parameter]] = {}
    parameters: list[inspect.Parameter] = [
        inspect.Parameter("help_all", inspect.Parameter.KEYWORD_ONLY, default=False, annotation=HelpAllOption)
    ]
    for name, parameter in inspect.signature(function).parameters.items():
        if flags := _flags_of(hints[name]):
            parameters.extend(flags.parameters())
        elif dataclasses.is_dataclass(hints[name]):
            group_options[name] = _options_of(hints[name])
            parameters.extend(group_options[name].values())
        else:
            parameters.append(parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY, annotation=hints[name]))

    @functools.wraps(function)
    def expanded(**values: Any) -> Any:
        del values["help_all"]
        groups = {}
        for name, hint in hints.items():
            if flags := _flags_of(hint):
                given = flags.given({each.name: values.pop(each.name) for each in flags.options()})
                groups[name] = build(flags.owner, given) if flags.owner in (hint, *get_args(hint)) else given
        for name, options in group_options.items():
            given = {option: values.pop(option) for option in options}
            groups[name] = hints[name](**given)
        return function(**values, **groups)

    # Typer reads both. The signature also rejects an option that a command declares twice.
    expanded.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    expanded.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return expanded

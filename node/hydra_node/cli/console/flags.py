"""Turn the fields of an `Options` dataclass into command-line flags, and the flags' values back into the dataclass."""

import inspect
import re
from collections.abc import Collection, Mapping
from dataclasses import MISSING, dataclass
from pathlib import Path
from typing import Annotated, Any

import typer

from hydra_node.cli.console.help import RARE
from hydra_node.cli.console.job_file import JobFile
from hydra_node.errors import InvalidOptionError
from hydra_node.system.options import Option, flatten_options, options_of, python_names

_METAVARS = {int: "<int>", float: "<float>", Path: "<path>", str | int: "<amount>"}
_FileOption = Annotated[Path | None, typer.Option(help="TOML file, which can also set rare options.")]
_FILE = inspect.Parameter("file", inspect.Parameter.KEYWORD_ONLY, default=None, annotation=_FileOption)


@dataclass(frozen=True)
class FlagsOf:
    """An annotation that says which fields of an `Options` dataclass a command offers as command-line flags.

    A command's parameter of type `ReadOptions` gets all flags. `Annotated[ReadOptions, FlagsOf(ReadOptions, only=...)]`
    gets fewer, and `Annotated[dict[str, Any], FlagsOf(Limits)]` receives just the values that the user gave.

    Attributes:
        owner: The `Options` class.
        only: The names of the fields to offer. If it is empty, all are offered.
        without: The names of fields to leave out.
        has_file: Whether the command also gets `--file`, for a TOML file that can set the fields which have no flag.
    """

    owner: type
    only: Collection[str] = ()
    without: Collection[str] = ()
    has_file: bool = False

    def options(self) -> list[Option]:
        """Return the fields that get a command-line flag, including those of nested `Options` classes."""
        offered = [each for each in flatten_options(self.owner) if each.style.offered and each.name not in self.without]
        return [each for each in offered if each.name in self.only or not self.only]

    def parameters(self, heading: str = RARE) -> list[inspect.Parameter]:
        """Return a keyword parameter for each flag, to be put into the signature of the function that Typer inspects.

        Typer only collects text. The fields parse and check it, so the command line and Python get the same errors.

        Args:
            heading: The section of `--help-all` for the flags that are not marked as common.
        """
        flags = {f"`{name}`": flag for flag, name in python_names(self.owner).items()}
        required_first = sorted(self.options(), key=lambda option: option.default is not MISSING)
        parameters = [_parameter(option, flags, heading) for option in required_first]
        return [*parameters, _FILE] if self.has_file else parameters

    def job_file(self, path: Path | None = None) -> JobFile:
        """Return a `JobFile`, which reads a command's options from the TOML file that the user has passed with
        `--file`.

        `path` is that file, or None if the user has given none. If the command has no `--file` (`has_file` is false),
        the result knows no options, and leaves all messages unchanged.
        """
        settable = FlagsOf(self.owner).options() if self.has_file else []
        keys = {each.flag.removeprefix("--"): each for each in settable if each.style.in_file}
        flagless = keys.keys() - {each.flag.removeprefix("--") for each in self.options()}
        return JobFile(keys, frozenset(flagless), path)

    def given(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Parse the command-line flags that the user has typed, and return their values by the names of their fields.

        Args:
            values: The unparsed value that Typer has collected for each flag, by field name. Flags that the user has
                not typed are left out of the result.

        Raises:
            InvalidOptionError: A value is invalid.
        """
        given = {}
        for option in self.options():
            match values[option.name]:
                case bool(is_on):
                    given[option.name] = option.check(is_on)
                case str(text):
                    given[option.name] = option.parse(text)
                case [_, *_] as texts:
                    given[option.name] = [option.parse(text) for text in texts]
        return given


def build(owner: type, given: Mapping[str, Any]) -> Any:
    """Construct the `Options` class `owner`, and the ones nested in it, from a flat mapping of field names to values.

    Raises:
        HydraError: A required field is missing, or a value is invalid.
    """
    options = options_of(owner).values()
    sections = {each.name: build(each.kind, given) for each in options if each.is_section}
    missing = [each.flag for each in options if each.default is MISSING and not given.get(each.name)]
    if missing:
        raise InvalidOptionError(f"missing {' and '.join(missing)}", remedy="for an example, see --help")
    return owner(**sections, **{each.name: given[each.name] for each in options if each.name in given})


def _parameter(option: Option, flags: Mapping[str, str], heading: str) -> inspect.Parameter:
    sentences = [re.sub(r"`\w+`", lambda name: flags.get(name[0], name[0]), option.help)]
    if option.allowed:
        sentences.append(f"{option.allowed.capitalize()}.")
    if option.default is MISSING:
        sentences.append("Required.")
    elif option.default and option.kind is not bool and "Default" not in option.help:
        default = ", ".join(option.default) if option.is_sequence else str(option.default)
        sentences.append(f"Default: {default.removesuffix('.')}.")

    collected: Any = str | None
    if option.kind is bool:
        collected = bool | None
    elif option.takes_several:
        collected = list[str] | None
        sentences.append("Repeatable.")
    declaration = typer.Option(
        *option.declarations,
        help=" ".join(sentences),
        metavar=None if option.kind is bool else _METAVARS.get(option.kind, "<str>"),
        show_default=False,
        rich_help_panel=None if option.style.common else heading,
    )
    annotation = Annotated[collected, declaration]
    return inspect.Parameter(option.name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation)

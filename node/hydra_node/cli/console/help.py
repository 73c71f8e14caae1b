"""A command's help: `--help` lists up to a dozen of its own options, and `--help-all` every option."""

import re
from typing import Annotated, Any

import typer
from typer.core import TyperCommand, TyperOption

SHOWN_FIRST = 12
# An option's `rich_help_panel` is one of these, or None if most people need it.
RARE = "More options"
"""The heading in `--help-all` for the options that few people need."""
SHARED = "Options of every command"
_SHOWS_ALL = "hydra.help_all"  # a key of the context's `meta`


class BriefHelpCommand(TyperCommand):
    """A command whose `--help` lists the options that most people need, and leads to `--help-all`."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the help's arguments and options: the common ones for `--help`, and all for `--help-all`."""
        options = [each for each in self.params if isinstance(each, TyperOption)]
        arguments = [each for each in self.params if each not in options]
        shared = [each for each in options if each.rich_help_panel == SHARED]
        help_all = next(each for each in options if each.name == "help_all")
        own = [each for each in options if each not in (*shared, help_all)]
        own.sort(key=lambda each: each.rich_help_panel == RARE)
        first, rare = own[:SHOWN_FIRST], own[SHOWN_FIRST:]

        sections: dict[str, list[Any]] = {"Arguments": arguments, "Options": [*first, help_all]}
        shows_all = ctx.meta.get(_SHOWS_ALL)
        if shows_all:
            sections |= {"Options": first, RARE: rare, SHARED: [*shared, help_all]}
        for heading, parameters in sections.items():
            rows = [each.get_help_record(ctx) for each in parameters if not each.hidden]
            if rare and not shows_all:  # so that the help fits one screen
                rows = [(flag, first_sentence(text)) for flag, text in rows]
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)


def first_sentence(text: str) -> str:
    """Return `text` up to the first period that is followed by white space, or all of it if there is none."""
    return re.split(r"(?<=\.)\s", text)[0]


def _print_all(context: typer.Context, wanted: bool) -> None:
    if wanted and not context.resilient_parsing:
        context.meta[_SHOWS_ALL] = True
        typer.echo(context.get_help())
        raise typer.Exit


HelpAllOption = Annotated[
    bool,
    typer.Option(
        "--help-all", callback=_print_all, is_eager=True, help="All options, such as --yes, --json and --wallet."
    ),
]

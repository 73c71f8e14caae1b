"""What `hydra-node campaign` and `hydra-validator score` share."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

import typer

from hydra_node.cli.console.output import Output
from hydra_node.protocol.campaigns.coverage import Coverage

_WANT = (
    'Group to ask for, such as "Older women: sex=Female,age>65 +50%". Conditions name a column, class, brightness, '
    "grayscale, words or mentions. The title is optional, as is the bonus, which invited contributors earn. Repeatable."
)


@dataclass(frozen=True, kw_only=True)
class ScoringOptions:
    """The options that choose a campaign's pretrained models and wanted groups."""

    encoder: Annotated[
        str, typer.Option(help="Model that compares items, multilingual, or none. Default: DINOv2 or MiniLM.")
    ] = ""
    language_model: Annotated[str, typer.Option(help="Model that finds word salad, or none. Default: distilgpt2.")] = ""
    language: Annotated[
        list[str] | None, typer.Option(metavar="CODE", help="Further language to accept, such as sw. Repeatable.")
    ] = None
    want: Annotated[list[str] | None, typer.Option(metavar="GROUP", help=_WANT)] = None
    new_class: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Class that the reference has no example of. Repeatable.")
    ] = None


def show_coverage(output: Output, coverage: Sequence[Coverage]) -> None:
    """Print a table of groups. Before scoring, it has only what is wanted and what the reference set covers."""
    columns = ["group", "extra_percent", "reference"]
    if any(row.submitted is not None for row in coverage):
        columns += ["submitted", "accepted", "accepted_percent"]
    output.table("groups", columns, [[getattr(row, name) for name in columns] for row in coverage], "no groups")
    if any(row.extra_percent for row in coverage):
        output.note("only invited contributors earn the extra percent")

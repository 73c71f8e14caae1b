"""The option groups of commands that read data."""

from dataclasses import asdict, dataclass, field
from typing import Annotated, Any

import typer

from hydra_node.datasets.columns import LabelKind
from hydra_node.datasets.readers import PersonalDataChoice, ReadOptions

FORMATS = "CSV, Excel, JSONL, Parquet, text, .npz, a folder or archive of these or of images, or a hub dataset"

LicenseOption = Annotated[str, typer.Option("--license", help="License of the data, such as CC0-1.0.")]
TestOption = Annotated[str, typer.Option(metavar="FILE", help="Private test set, for results by --group-by COLUMN.")]
GroupByOption = Annotated[
    list[str], typer.Option(metavar="COLUMN", help="Column of the test set that defines groups. Repeatable.")
]
ScaleOption = Annotated[
    float | None, typer.Option(help="Divide arrays and numbers by this. Default: keep arrays, standardize numbers.")
]
PersonalDataOption = Annotated[
    PersonalDataChoice, typer.Option(help="What to do about rows with card numbers, e-mail addresses or phone numbers.")
]
ClassesOption = Annotated[
    int | None, typer.Option(min=1, max=50_000, help="Number of classes, if labels are indices. Default: inferred.")
]


def _column(what: str) -> Any:
    return typer.Option(metavar="COLUMN", help=f"Column of {what}. Default: inferred.")


@dataclass(frozen=True, kw_only=True)
class ColumnOptions:
    """The options that map a contributor's columns to a campaign's schema."""

    label: Annotated[str, _column("labels")] = ""
    text: Annotated[str, _column("input texts, or A,B for a pair")] = ""
    image: Annotated[str, _column("images or image paths")] = ""
    split: Annotated[str, typer.Option(help="Split to read, or all. Default: train, or test for a test set.")] = ""
    sheet: Annotated[str, typer.Option(help="Sheet of an Excel file. Default: the first with a table.")] = ""
    encoding: Annotated[str, typer.Option(help="Encoding of text files. Default: detected.")] = ""

    def read_options(self, **more: Any) -> ReadOptions:
        """Return these options for a reader, with `more` of its fields."""
        given = asdict(self) | more
        given["drop"] = tuple(given.get("drop", ()))
        return ReadOptions(**given)


@dataclass(frozen=True, kw_only=True)
class SchemaOptions(ColumnOptions):
    """The options that choose the columns from which a schema is inferred."""

    label_kind: Annotated[LabelKind | None, typer.Option(help="Kind of label. Default: inferred.")] = None
    prompt: Annotated[str, _column("prompts, or A,B to join several")] = ""
    completion: Annotated[str, _column("completions")] = ""
    messages: Annotated[str, _column("conversations")] = ""
    drop: Annotated[list[str], typer.Option(metavar="COLUMN", help="Column to omit. Repeatable.")] = field(
        default_factory=list
    )


@dataclass(frozen=True, kw_only=True)
class ImportOptions(SchemaOptions):
    """The options that turn local files into a dataset."""

    scale: ScaleOption = None
    personal_data: PersonalDataOption = "stop"
    skip_unlabeled: Annotated[bool, typer.Option("--skip-unlabeled", help="Leave out rows without a label.")] = False

"""Options shared by the commands that read data."""

from typing import Annotated, Any

import typer

FORMATS = "CSV, JSONL, Parquet, text, .npz, a folder or archive of these or of images, or a hub dataset"


def _column(option: str, what: str) -> Any:
    return typer.Option(option, metavar="COLUMN", help=f"Column of {what}. Default: inferred.")


LabelColumn = Annotated[str, _column("--label", "class labels")]
TextColumn = Annotated[str, _column("--text", "input texts, or A,B for a pair")]
ImageColumn = Annotated[str, _column("--image", "images or image paths")]
PromptColumn = Annotated[str, _column("--prompt", "prompts, or A,B to join several")]
CompletionColumn = Annotated[str, _column("--completion", "completions")]
MessagesColumn = Annotated[str, _column("--messages", "conversations")]
DropColumns = Annotated[list[str], typer.Option("--drop", metavar="COLUMN", help="Column to omit. Repeatable.")]
SplitOption = Annotated[
    str, typer.Option("--split", help="Split to read, or all. Default: train, if there are splits.")
]
EncodingOption = Annotated[str, typer.Option("--encoding", help="Encoding of text files. Default: detected.")]
SkipUnlabeledOption = Annotated[bool, typer.Option("--skip-unlabeled", help="Leave out rows without a label.")]
LicenseOption = Annotated[str, typer.Option("--license", "--licence", help="License of the data, such as CC0-1.0.")]
ScaleOption = Annotated[
    float | None,
    typer.Option("--scale", help="Divide arrays and numbers by this. Default: keep arrays, standardize numbers."),
]
ClassesOption = Annotated[
    int | None,
    typer.Option("--classes", min=1, max=50_000, help="Number of classes, if labels are indices. Default: inferred."),
]

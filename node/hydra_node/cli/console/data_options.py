"""What the commands that read data share."""

from typing import Annotated

import typer

FORMATS = "CSV, Excel, JSONL, Parquet, text, .npz, a folder or archive of these or of images, or a hub dataset"

LicenseOption = Annotated[str, typer.Option("--license", help="License of the data, such as CC0-1.0.")]
TestOption = Annotated[str, typer.Option(metavar="FILE", help="Private test set, for results by --group-by COLUMN.")]
GroupByOption = Annotated[
    list[str], typer.Option(metavar="COLUMN", help="Column of the test set that defines groups. Repeatable.")
]

COLUMN_MAPPING = ("label", "text", "image", "split", "sheet", "encoding")
"""The fields of `ReadOptions` that still apply if a campaign or a trained model has already settled the schema."""

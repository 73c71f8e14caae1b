"""Readers for users' files, folders, archives and hub datasets. They report whatever they change or leave out.

Start with `table.open_table`. `sources` finds the files, `formats` parses them into untyped records, and `profile`
summarizes each column. From that, `column_roles` and `labels` infer what the columns mean, and `values` converts the
cells. Before a source is published, `screening` looks for personal data and `geotags` cleans its photos.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from hydra_node.datasets.columns import LabelKind

Report = Callable[[str], None]
"""A callback that receives one line about what was read, converted or left out."""

PersonalDataChoice = Literal["stop", "skip", "keep"]


@dataclass(frozen=True)
class ReadOptions:
    """How to read a source. Empty values are inferred.

    Attributes:
        label: Column of labels, or several comma-separated columns of 0 and 1.
        label_kind: What a label is: one class, several classes, a tag for each word, or a number.
        text: Column of input texts, or two comma-separated columns for a pair.
        image: Column of images or image paths.
        prompt: Column of prompts, or several comma-separated columns.
        completion: Column of completions.
        messages: Column of conversations.
        drop: Columns to omit.
        split: Split to read, or "all". The default is "train" if the source has splits.
        sheet: Sheet of an Excel file. The default is the first that has a table.
        encoding: Encoding of text files.
        scale: Divisor of numbers and arrays. By default, numbers are standardized and arrays are unchanged.
        classes: Number of classes, if labels are indices and some do not occur.
        skip_unlabeled: Whether to leave out rows without a label instead of refusing them.
        keep_unused: Whether to store the columns that training does not use.
        personal_data: What to do before publishing rows with card numbers, e-mail addresses or phone numbers: "stop"
            with an error that names them, "skip" those rows, or "keep" them.
    """

    label: str = ""
    label_kind: LabelKind | None = None
    text: str = ""
    image: str = ""
    prompt: str = ""
    completion: str = ""
    messages: str = ""
    drop: tuple[str, ...] = ()
    split: str = ""
    sheet: str = ""
    encoding: str = ""
    scale: float | None = None
    classes: int | None = None
    skip_unlabeled: bool = False
    keep_unused: bool = True
    personal_data: PersonalDataChoice = "stop"

"""Read users' files, folders and archives as typed rows. The readers report whatever they change or leave out.

Start with `table.open_table`, which makes one pass to infer the columns and another to convert the rows. Both
work on the columns of many rows at once; see the package `batches`.

1. `sources` finds the files, or has `hub` download them, and the package `parsing` turns each into untyped rows.
   `media` loads the photos and recordings that their cells name, which `file_lookup` finds and `parts` cuts.
   The package `speech` reads annotated recordings in place of a table, and cleans transcripts.
   The package `pairs` gives all layouts of preference pairs the same columns.
2. `profile` summarizes each column. From that and from their `column_names`, `column_roles` and `labels` infer what the
   columns mean. `bookkeeping` recognizes IDs and timestamps, and `column_checks` refuses a doubtful guess.
   `row_flags` finds rows that are marked as unfit, `pixel_scale` chooses the divisor of pixels, and `descriptions`
   tells the user how each column is read. `translation` recognizes parallel sentences.
3. `values` and `conversations` convert the cells. Before rows are published, `personal_data` searches them, and
   `photo_metadata` removes positions, names and serial numbers from photos.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Literal

from msgspec import Meta

from hydra_node.datasets.columns import LANGUAGE_NAME, LabelKind
from hydra_node.errors import InvalidOptionError
from hydra_node.system.options import COMMON, NO_FLAG, Flag, Options

Report = Callable[[str], None]
"""A callback that receives one line about what was read, converted or left out."""

PersonalDataChoice = Literal["stop", "skip", "keep"]


@dataclass(frozen=True, kw_only=True)
class ReadOptions(Options):
    """How to read a file, a folder or a table. What is left out is inferred."""

    label: Annotated[str, COMMON] = ""
    """Column of labels."""
    label_kind: LabelKind | None = None
    """Whether labels are classes ("category"), or a table's values to regress ("number"). Default: inferred."""
    text: str = ""
    """Column of input texts, or A,B for a pair."""
    image: str = ""
    """Column of images or image paths."""
    prompt: str = ""
    """Column of prompts, or A,B to join several."""
    completion: str = ""
    """Column of completions, or of the transcripts of recordings."""
    chosen: str = ""
    """Column of the preferred answers of preference pairs."""
    rejected: str = ""
    """Column of the other answers of preference pairs."""
    messages: str = ""
    """Column of conversations."""
    translate: str = ""
    """Languages SOURCE,TARGET of parallel sentences, or "none". Default: found in the names of the two columns."""
    parts: str = ""
    """Columns START,END that delimit each row's part of a recording, or "none". Default: found by their names."""
    tier: tuple[str, ...] = ()
    """Tiers of annotated recordings that hold what is said, such as tx. Default: found by their names and types."""
    keep_marks: bool = False
    """Keep marks such as [laughs] and xxx in the transcripts of recordings, so that a model learns to write them."""
    drop: tuple[str, ...] = ()
    """Columns to omit."""
    use: tuple[str, ...] = ()
    """Columns of a table to learn from, although they look like IDs or review marks, or reveal the label."""
    skip_rows: tuple[str, ...] = ()
    """Leave out the rows that have this value, written as COLUMN=VALUE."""
    split: str = ""
    """Split to read, or "all". Default: "train", or "test" for a test set."""
    sheet: str = ""
    """Sheet of an Excel file. Default: the first that has a table."""
    encoding: str = ""
    """Encoding of text files that have no byte order mark. Default: UTF-8."""
    scale: Annotated[float | None, Meta(gt=0)] = None
    """Divide arrays and numbers by this. Default: bring pixels to about 0 to 1, and standardize numbers."""
    skip_unlabeled: bool = False
    """Leave out rows without a label, instead of refusing them."""
    skip_unusable: bool = False
    """Leave out rows whose photo or recording is missing, damaged, silent or too long, even if they are many."""
    by_line: Annotated[bool, NO_FLAG] = False
    """Read each line of a text file as a row, as for sentences to record. Otherwise, a row is a passage."""
    keep_silent: Annotated[bool, NO_FLAG] = False
    """Accept silent recordings. This is set when a stored dataset is read again, so that its row numbers stay."""
    keep_unused: Annotated[bool, NO_FLAG] = True
    """Also store the columns that training does not use."""
    keep_speakers: Annotated[bool, NO_FLAG] = False
    """Store the column that names each recording's speaker, so that a job can hold out speakers for validation."""
    personal_data: Annotated[PersonalDataChoice, Flag(in_file=False)] = "stop"
    """What to do before publishing rows with card numbers, contact details, coordinates or device IDs."""

    def _validate(self) -> None:
        if not all("=" in each for each in self.skip_rows):
            raise InvalidOptionError("invalid --skip-rows", expected="COLUMN=VALUE, such as answer=reject")
        if bool(self.chosen) != bool(self.rejected) or (self.chosen and self.chosen == self.rejected):
            raise InvalidOptionError("--chosen and --rejected must name two different columns")
        if self.chosen and (
            self.label or self.label_kind or self.text or self.image or self.completion or self.messages
        ):
            raise InvalidOptionError(
                "of the options that name columns, --chosen and --rejected allow only --prompt",
                remedy="if a column says which of two answers has won, pass only --prompt and --label",
            )
        languages = [each.strip() for each in self.translate.split(",")]
        are_two = len(languages) == len(set(languages)) == 2 and all(map(LANGUAGE_NAME.fullmatch, languages))
        if self.translate not in ("", "none") and not are_two:
            raise InvalidOptionError("invalid --translate", expected="two names or codes, such as Mboshi,fr, or none")
        if self.parts not in ("", "none") and len(set(self.parts.split(","))) != 2:
            raise InvalidOptionError("invalid --parts", expected="two columns, such as start,end, or none")

    def skipped_values(self) -> dict[str, set[str]]:
        """Parse the COLUMN=VALUE entries of `skip_rows`, and return the values to leave out by column."""
        skipped: dict[str, set[str]] = {}
        for each in self.skip_rows:
            column, _, value = each.partition("=")
            skipped.setdefault(column, set()).add(value)
        return skipped

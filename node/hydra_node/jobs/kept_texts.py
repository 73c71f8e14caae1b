"""Keep the texts of a kept speech model's n-grams beside it, so that a withdrawn transcript can be counted out again.

A network's weights cannot forget a recording. But n-grams are pieces of the texts, and are quickly counted anew.
"""

from collections.abc import Callable, Container
from itertools import compress
from pathlib import Path

import msgspec

from hydra_node.datasets.lineage import Lineage, RowOrigin
from hydra_node.jobs.records import load_record, save_record

TEXTS_FILE = "texts.json"
NGRAMS_PATTERN = "*.arpa"
"""The glob pattern of the file in which a speech model's folder has its n-grams."""


class KeptTexts(msgspec.Struct, frozen=True):
    """What a speech model's n-grams were counted from, in the model's letters.

    Attributes:
        lineage: The submission from which each of the transcripts came.
        transcripts: The text of each training clip.
        written: The organizer's further texts.
    """

    lineage: Lineage
    transcripts: list[str]
    written: tuple[str, ...]

    def without(self, origins: Container[RowOrigin]) -> KeptTexts:
        """Return these texts without the transcripts from some origins. Another speaker's equal one remains."""
        kept = list(compress(self.transcripts, self.lineage.rows_outside(origins)))
        return KeptTexts(self.lineage.without(origins), kept, self.written)


def load_texts(folder: Path) -> KeptTexts | None:
    """Return the texts of the kept model in `folder`, or None if it has no n-grams."""
    return load_record(folder / TEXTS_FILE, KeptTexts)


def count_ngrams(folder: Path, texts: KeptTexts, *, is_full: bool = False) -> None:
    """Replace the n-grams of the model in `folder` by those of `texts`, as `write_ngrams` counts them."""
    from hydra_node.evaluation.decoding import write_ngrams
    from hydra_node.models.speech.ngrams import counted_texts

    write_ngrams(folder, counted_texts(texts.transcripts, texts.written), decoding=None, is_full=is_full)


def forget_withdrawn(folder: Path, find_withdrawn: Callable[[Lineage], set[RowOrigin]]) -> None:
    """Count the n-grams of the kept model in `folder` anew, if any of its transcripts has been withdrawn. Blocking."""
    texts = load_texts(folder)
    if texts and (withdrawn := find_withdrawn(texts.lineage)):
        rest = texts.without(withdrawn)
        count_ngrams(folder, rest)
        save_record(folder / TEXTS_FILE, rest)  # last, so that the work is repeated after a crash

"""Keep the licenses and consent statements of a model's training data in a file beside its weights.

A job that continues to train an exported model inherits them from that file.
"""

from collections.abc import Sequence
from pathlib import Path

import msgspec

from hydra_node.datasets.lineage import NO_LICENSE, DataTerms
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.options import Note

FILE = "data_terms.json"


def save(folder: Path, terms: Sequence[DataTerms]) -> None:
    """Write the licenses and consent statements of a model's training data into its folder, unless none are known."""
    if set(terms) - {DataTerms(NO_LICENSE)}:
        (folder / FILE).write_bytes(msgspec.json.format(msgspec.json.encode(terms)))


def inherit(base: Path, own: Sequence[DataTerms], note: Note) -> tuple[DataTerms, ...]:
    """Return the licenses and consent statements that apply to a model which is trained further on new data.

    Args:
        base: The folder of the model from which training starts. If Hydra exported it, it may have earlier terms.
        own: The terms of the new data, which come first in the result.
        note: Receives a warning if the base model has learned from a campaign's data.

    Raises:
        UnsupportedModelError: The base model's file of terms is damaged.
    """
    file = base / FILE
    if not file.is_file():
        return tuple(own)
    try:
        earlier = msgspec.json.decode(file.read_bytes(), type=list[DataTerms])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise UnsupportedModelError(f"cannot read {file}: {error}", remedy="export that model again") from error
    if any(each.consent for each in earlier):
        note("the base model keeps what it learned from a campaign, even from items that were withdrawn since")
    return tuple(dict.fromkeys([*own, *earlier]))

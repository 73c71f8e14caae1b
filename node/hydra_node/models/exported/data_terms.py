"""The terms of a model's training data, in a file beside its weights, from which a continued model inherits them."""

from collections.abc import Sequence
from pathlib import Path

import msgspec

from hydra_node.datasets.lineage import NO_LICENSE, DataTerms
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.options import Note

FILE = "data_terms.json"


def save(folder: Path, terms: Sequence[DataTerms]) -> None:
    """Write the terms into an exported model's folder, unless none are known."""
    if set(terms) - {DataTerms(NO_LICENSE)}:
        (folder / FILE).write_bytes(msgspec.json.format(msgspec.json.encode(terms)))


def inherit(base: Path, own: Sequence[DataTerms], note: Note) -> tuple[DataTerms, ...]:
    """Return a job's `own` terms, followed by those of the model in the folder `base`. Raises UnsupportedModelError."""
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

"""Keep a campaign's license and consent in its downloaded Parquet files, so that a model trained on those has them."""

from collections.abc import Sequence
from pathlib import Path

import msgspec

from hydra_node.datasets.lineage import DataTerms

_KEY = b"hydra.terms"


def as_metadata(terms: Sequence[DataTerms]) -> dict[bytes, bytes]:
    """Return the metadata of an Arrow schema that states some `terms`, or none unless people have consented to any."""
    return {_KEY: msgspec.json.encode(terms)} if any(each.consent for each in terms) else {}


def read(file: Path) -> list[DataTerms]:
    """Return the terms that a Parquet file states. Raises ValueError or OSError if it is malformed."""
    import pyarrow.parquet as pq

    return msgspec.json.decode((pq.read_schema(file).metadata or {}).get(_KEY, b"[]"), type=list[DataTerms])

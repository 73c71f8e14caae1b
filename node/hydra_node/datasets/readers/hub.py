"""Download a dataset from the Hugging Face Hub, without letting it name files elsewhere."""

import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from hydra_node.datasets.columns import MAX_COLUMNS
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import Report


def download(name: str, split: str, target: Path, report: Report) -> Path:
    """Stream a split of the hub dataset `OWNER/NAME[:CONFIG]` to the Parquet file `target`, and return `target`."""
    import datasets
    from datasets.table import embed_table_storage

    repository, _, config = name.partition(":")
    try:
        builder = datasets.load_dataset_builder(repository, config or None)
        for files in (builder.config.data_files or {}).values():
            _require_hosted(files, repository)
        if builder.name == "csv" and builder.info.features is None:
            # By default, pandas would turn "NA" into a missing value and "007" into 7.
            builder.config.converters = dict.fromkeys(range(MAX_COLUMNS), str)
            builder.config.na_filter = False
        splits = builder.as_streaming_dataset()
        wanted = list(splits) if split == "all" or (not split and len(splits) == 1) else [split or "train"]
        if wanted[0] not in splits:
            raise ValueError(f"no split {wanted[0]!r}; pass --split {' or '.join(splits)}")
        report(f"downloading {name}, split {', '.join(wanted)} (available: {', '.join(splits)})")
        stream = datasets.concatenate_datasets([splits[each] for each in wanted])
        with pq.ParquetWriter(target, stream.features.arrow_schema, compression="none") as writer:
            for batch in stream.with_format("arrow").iter(256):
                table = datasets.table.table_cast(batch, writer.schema)
                for column in table.columns:
                    _require_hosted(_linked_files(column.combine_chunks()), repository)
                writer.write_table(embed_table_storage(table))
    except Exception as error:  # `datasets` passes on the errors of its HTTP client, file systems and parsers
        raise InvalidDataError(
            f"{name} is not a local path, and loading it from the hub failed ({' '.join(str(error).split())})",
            expected="a path, OWNER/NAME or OWNER/NAME:CONFIG",
        ) from error
    return target


def _linked_files(array: Any) -> Iterator[str]:
    """Yield the paths of images and other media, at any depth, whose bytes are not in the Arrow array."""
    if isinstance(array, pa.StructArray):
        fields = dict(zip(array.type.names, array.flatten(), strict=True))
        if {"bytes", "path"} <= fields.keys():
            yield from fields["path"].filter(fields["bytes"].is_null()).drop_null().to_pylist()
        for field in fields.values():
            yield from _linked_files(field)
    elif isinstance(array, pa.ListArray | pa.LargeListArray | pa.FixedSizeListArray):
        yield from _linked_files(array.values)


def _require_hosted(paths: Iterable[str], repository: str) -> None:
    """`datasets` opens any path or URL that a repository names, and the contents would be published."""
    for path in paths:
        file = re.sub(r"^((zip|tar|gzip)://[^:]*::)*", "", path)
        inside = Path(repository).is_dir() and Path(file).resolve().is_relative_to(Path(repository).resolve())
        if "::" in file or not (inside or file.startswith("hf://datasets/")):
            raise ValueError(f"it refers to {path!r}, which is outside the hub")

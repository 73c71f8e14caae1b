"""Import and export of datasets, without a campaign."""

import json
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from hydra_node.datasets import features, sharded
from hydra_node.datasets.columns import Column, Row, abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.datasets.readers.sniffing import guess_suffix
from hydra_node.datasets.readers.table import open_table
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient

_BATCH_BYTES = 4 * 1024 * 1024
_UNIXFS_CID = re.compile(r"(?:/ipfs/|ipfs://)?(Qm[1-9A-HJ-NP-Za-km-z]{44}|baf(?:yb|kr)ei[a-z2-7]{52})/?")
_EXPORT_TYPES = {
    "text": pa.string(),
    "messages": pa.list_(pa.struct({"role": pa.string(), "content": pa.string()})),
    "image": pa.struct({"bytes": pa.binary(), "path": pa.string()}),
    "number": pa.float64(),
    "category": pa.int64(),
    "tokens": pa.list_(pa.int32()),
    "words": pa.list_(pa.string()),
    "categories": pa.list_(pa.int64()),
    "tags": pa.list_(pa.int64()),
}


def file_cid(source: str) -> Cid | None:
    """Return the CID if `source` names a file or directory in IPFS, as opposed to a path or a dataset manifest."""
    return Cid.parse(match[1]) if (match := _UNIXFS_CID.fullmatch(source)) else None


@contextmanager
def _local_copy(ipfs: IpfsClient, source: str, report: Report) -> Iterator[str]:
    """Yield a temporary download of `source` if it is a CID, and otherwise `source`."""
    if (cid := file_cid(source)) is None:
        yield source
        return
    with tempfile.TemporaryDirectory(prefix="hydra-") as folder:
        path = Path(folder) / str(cid)
        report(f"fetching {cid}")
        # The blocks, this copy and the dataset may share one disk.
        ipfs.get(cid, path, shutil.disk_usage(folder).free // 3)
        if path.is_file():
            suffix = guess_suffix(path)
            report(f"reading it as {suffix}; if that is wrong, keep the file's name with: ipfs add -w FILE")
            path = path.rename(path.with_name(path.name + suffix))
        yield str(path)


def create(ipfs: IpfsClient, source: str, options: ReadOptions, *, license_name: str, report: Report) -> Cid:
    """Stream a file, folder, archive or hub dataset into a pinned dataset and return its CID.

    Args:
        ipfs: The node that stores the dataset.
        source: A path, the CID of a file or directory, or `OWNER/NAME[:CONFIG]` on the Hugging Face Hub.
        options: Overrides for what is otherwise inferred.
        license_name: License of the data.
        report: Receives progress and a description of what was read or left out.

    Raises:
        InvalidDataError: The source is unreadable or ambiguous. The message names the file, row and column.
    """
    with _local_copy(ipfs, source, report) as path, open_table(path, options, report) as table:
        columns = table.infer_columns(keep_unused=options.keep_unused)
        rows = (row for _, row in table.rows(columns))
        return sharded.write(ipfs, tuple(columns.values()), rows, license_name=license_name)


def export_npz(data: sharded.Dataset, path: Path) -> None:
    """Write unscaled features `X` and class indices `y`, which must fit in memory. Raises InvalidDataError."""
    crowded = list(data.crowded_columns())
    if crowded:
        raise InvalidDataError(
            f"too many categories for one-hot features in {abbreviate(crowded)}", remedy="use .parquet"
        )
    parts = [features.to_features(data.columns, rows, normalize=False) for rows in _batches(data)]
    x, y = map(np.concatenate, zip(*parts, strict=True))
    with path.open("wb") as file:
        np.savez(file, X=x.astype(features.raw_dtype(data.columns), copy=False), y=y)


def export_parquet(data: sharded.Dataset, path: Path) -> None:
    """Stream a dataset to one Parquet file, with images and class names in the Hugging Face layout."""
    # Readers limit the size of the metadata, so very many names go into the rows instead.
    crowded = data.crowded_columns()
    spelled_out = {column.name: pa.array(column.names) for column in data.columns if column.name in crowded}
    columns = [Column(column.name, "text") if column.name in crowded else column for column in data.columns]
    declared = {column.name: _class_feature(column) for column in columns if column.names}
    declared |= {column.name: {"_type": "Image"} for column in data.columns if column.kind == "image"}
    metadata = {"huggingface": json.dumps({"info": {"features": declared}})}
    schema = pa.schema({column.name: _export_type(column) for column in columns}, metadata)
    with pq.ParquetWriter(path, schema) as writer:
        for rows in _batches(data):
            cells = {name: [_export_value(row[name]) for row in rows] for name in schema.names}
            for name, names in spelled_out.items():
                cells[name] = names.take(pa.array(cells[name], pa.int64()))
            writer.write_table(pa.table(cells, schema=schema))


def _batches(data: sharded.Dataset) -> Iterator[list[Row]]:
    size = min(10_000, 1 + _BATCH_BYTES * len(data) // (1 + data.nbytes))
    for start in range(0, max(1, len(data)), size):
        yield data.take(range(len(data))[start : start + size])


def _class_feature(column: Column) -> dict[str, Any]:
    feature = {"_type": "ClassLabel", "names": column.names}
    if column.kind == "category":
        return feature
    return {"_type": "Sequence", "feature": feature}


def _export_type(column: Column) -> Any:
    if column.kind != "array":
        return _EXPORT_TYPES[column.kind]
    nested = pa.type_for_alias(column.dtype)
    for _ in column.shape:
        nested = pa.list_(nested)
    return nested


def _export_value(value: Any) -> Any:
    if isinstance(value, bytes):
        return {"bytes": value}
    return value.tolist() if isinstance(value, np.ndarray) else value

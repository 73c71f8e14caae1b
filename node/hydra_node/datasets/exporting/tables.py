"""Write a dataset as one Parquet file. Functions import pyarrow themselves, since an idle node does not need it."""

import json
from collections import deque
from collections.abc import Collection, Generator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from hydra_node.datasets import audio, dates, embedded_terms
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.datasets.exporting.provenance import provenance_columns
from hydra_node.datasets.sharded import DatasetReader

if TYPE_CHECKING:
    import pyarrow as pa

_BATCH_BYTES = 4 * 1024 * 1024


def export_parquet(data: DatasetReader, path: Path) -> None:
    """Write a dataset as one Parquet file. A campaign's rows get further columns on their contributor and review."""
    write_rows(data, range(len(data)), path, provenance_columns(data), group_columns(data))


def group_columns(data: DatasetReader) -> list[str]:
    """Return the names of the categorical columns that describe a row, such as its dialect, but are not trained on."""
    return [column.name for column in with_role(data.columns, "unused") if column.kind == "category"]


def write_rows(
    data: DatasetReader, indices: Sequence[int], path: Path, added: Mapping[str, pa.Array], as_text: Collection[str]
) -> None:
    """Stream rows to a Parquet file, with images, audio and class names in the Hugging Face layout.

    Args:
        data: The dataset.
        indices: The rows to write.
        path: The file to write.
        added: Further columns, each with a cell for every row of `data`. They replace columns of the same name.
        as_text: The categories whose cells are names. Those of the others are indices into the file's metadata.
    """
    deque(write_and_yield_rows(data, indices, path, added, as_text), maxlen=0)


def write_and_yield_rows(
    data: DatasetReader, indices: Sequence[int], path: Path, added: Mapping[str, pa.Array], as_text: Collection[str]
) -> Generator[Row]:
    """Do what `write_rows` does, and yield each row, so that it need not be fetched again for another file."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    own = [column for column in data.columns if column.name not in added]
    # Readers limit the size of the metadata, so very many names always go into the rows.
    as_text = {*as_text, *data.high_cardinality_columns()}
    spelled_out = {column.name: pa.array(column.names, pa.string()) for column in own if column.name in as_text}
    columns = [Column(column.name, "text") if column.name in as_text else column for column in own]
    declared: dict[str, Any] = {each.name: _class_feature(each) for each in columns if each.names}
    declared |= {column.name: {"_type": "Image"} for column in own if column.kind == "image"}
    recorded = [column.name for column in own if column.kind == "audio"]
    declared |= {name: {"_type": "Audio", "sampling_rate": audio.SAMPLE_RATE} for name in recorded}
    metadata = {b"huggingface": json.dumps({"info": {"features": declared}}).encode()}
    metadata |= embedded_terms.as_metadata(data.lineage.terms)
    types = {column.name: _export_type(data, column) for column in columns}
    schema = pa.schema(types | {name: cells.type for name, cells in added.items()}, metadata)
    size = min(10_000, 1 + _BATCH_BYTES * len(data) // (1 + data.nbytes))
    with pq.ParquetWriter(path, schema) as writer:
        for start in range(0, max(1, len(indices)), size):  # no rows give one empty batch
            batch = indices[start : start + size]
            rows = data.take(batch)
            cells = {name: [_export_value(row[name]) for row in rows] for name in types}
            for name, names in spelled_out.items():
                cells[name] = names.take(pa.array(cells[name], pa.int64()))
            for name in (column.name for column in columns if column.date):
                cells[name] = [None if each is None else dates.to_datetime(each) for each in cells[name]]
            cells |= {name: column.take(pa.array(batch, pa.int64())) for name, column in added.items()}
            writer.write_table(pa.table(cells, schema=schema))
            yield from rows


def _class_feature(column: Column) -> dict[str, Any]:
    feature = {"_type": "ClassLabel", "names": column.names}
    return feature if column.kind == "category" else {"_type": "Sequence", "feature": feature}


def _export_type(data: DatasetReader, column: Column) -> Any:
    import pyarrow as pa

    types = {
        "text": pa.string(),
        "image": pa.struct({"bytes": pa.binary(), "path": pa.string()}),
        "audio": pa.struct({"bytes": pa.binary(), "path": pa.string()}),
        "number": pa.float64(),
        "category": pa.int64(),
        "tokens": pa.list_(pa.int32()),
        "words": pa.list_(pa.string()),
        "categories": pa.list_(pa.int64()),
        "tags": pa.list_(pa.int64()),
    }
    if column.date:
        return pa.timestamp("s")
    if column.kind == "messages":
        used = {name for row in data for message in row[column.name] or () for name in message}
        names = ["role", "content", *sorted(used - {"role", "content"})]
        return pa.list_(pa.struct(dict.fromkeys(names, pa.string())))
    if column.kind != "array":
        return types[column.kind]
    nested = pa.type_for_alias(column.dtype)
    for _ in column.shape:
        nested = pa.list_(nested)
    return nested


def _export_value(value: Any) -> Any:
    if isinstance(value, np.ndarray) and value.dtype == np.int16:  # only clips have this type
        value = audio.encode(value)
    if isinstance(value, bytes):
        return {"bytes": value}
    if isinstance(value, list):
        return list(map(_export_value, value))
    if isinstance(value, dict) and "tool_calls" in value:  # their arguments have no fixed type
        return value | {"tool_calls": json.dumps(value["tool_calls"], ensure_ascii=False)}
    return value.tolist() if isinstance(value, np.ndarray) else value

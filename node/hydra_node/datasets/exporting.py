"""Write a dataset to files that other tools read, with a card in the format of the Hugging Face Hub."""

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from hydra_node.datasets import audio, dates, features
from hydra_node.datasets.campaign_manifest import MAX_GROUP_NAME
from hydra_node.datasets.columns import Column, Row, abbreviate, with_role
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.lineage import DataTerms
from hydra_node.datasets.sharded import CampaignDataset, DatasetReader

DATA_FILE = "train.parquet"
_JOINERS = "\u200c\u200d"  # Persian and Indic scripts need them
_BATCH_BYTES = 4 * 1024 * 1024
_EXPORT_TYPES = {
    "text": pa.string(),
    "image": pa.struct({"bytes": pa.binary(), "path": pa.string()}),
    "audio": pa.struct({"bytes": pa.binary(), "path": pa.string()}),
    "number": pa.float64(),
    "category": pa.int64(),
    "tokens": pa.list_(pa.int32()),
}


def export_npz(data: DatasetReader, path: Path) -> None:
    """Write unscaled features `X` and class indices `y`, which must fit in memory. Raises InvalidDataError."""
    limits = data.crowded_columns()
    crowded = [column.name for column in with_role(data.columns, "input") if column.name in limits]
    if crowded:
        raise InvalidDataError(
            f"too many categories for one-hot features in {abbreviate(crowded)}", remedy="use .parquet"
        )
    parts = [features.to_features(data.columns, rows, normalize=False) for rows in _batches(data)]
    x, y = map(np.concatenate, zip(*parts, strict=True))
    with path.open("wb") as file:
        np.savez(file, X=x.astype(features.raw_dtype(data.columns), copy=False), y=y)


def export_parquet(data: DatasetReader, path: Path) -> None:
    """Stream a dataset to one Parquet file, with images, audio and class names in the Hugging Face layout."""
    # Readers limit the size of the metadata, so very many names go into the rows instead.
    crowded = data.crowded_columns()
    spelled_out = {column.name: pa.array(column.names) for column in data.columns if column.name in crowded}
    columns = [Column(column.name, "text") if column.name in crowded else column for column in data.columns]
    declared: dict[str, Any] = {
        each.name: {"_type": "ClassLabel", "names": each.names} for each in columns if each.names
    }
    declared |= {column.name: {"_type": "Image"} for column in data.columns if column.kind == "image"}
    recorded = [column.name for column in data.columns if column.kind == "audio"]
    declared |= {name: {"_type": "Audio", "sampling_rate": audio.SAMPLE_RATE} for name in recorded}
    metadata = {"huggingface": json.dumps({"info": {"features": declared}})}
    schema = pa.schema({column.name: _export_type(data, column) for column in columns}, metadata)
    with pq.ParquetWriter(path, schema) as writer:
        for rows in _batches(data):
            cells = {name: [_export_value(row[name]) for row in rows] for name in schema.names}
            for name, names in spelled_out.items():
                cells[name] = names.take(pa.array(cells[name], pa.int64()))
            for name in (column.name for column in columns if column.date):
                cells[name] = [None if each is None else dates.to_datetime(each) for each in cells[name]]
            writer.write_table(pa.table(cells, schema=schema))


def _batches(data: DatasetReader) -> Iterator[list[Row]]:
    size = min(10_000, 1 + _BATCH_BYTES * len(data) // (1 + data.nbytes))
    for start in range(0, max(1, len(data)), size):
        yield data.take(range(len(data))[start : start + size])


def _export_type(data: DatasetReader, column: Column) -> Any:
    if column.date:
        return pa.timestamp("s")
    if column.kind == "messages":
        used = {name for row in data for message in row[column.name] or () for name in message}
        names = ["role", "content", *sorted(used - {"role", "content"})]
        return pa.list_(pa.struct(dict.fromkeys(names, pa.string())))
    if column.kind != "array":
        return _EXPORT_TYPES[column.kind]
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


def describe(data: DatasetReader) -> str:
    """Return the README.md of a folder that holds `data` as `DATA_FILE`."""
    card = f"---\ntags: [hydra]\nconfigs: [{{config_name: default, data_files: {DATA_FILE}}}]\n---\n\n"
    card += f"# Hydra dataset\n\n- Rows: {len(data):,}\n"
    card += f"- License: {markdown_cell(data.license_name, None) or 'unknown'}\n- CID: {data.cid}\n"
    card += describe_consent(data.lineage.terms)
    if data.lineage.origins:
        card += (
            "\nContributors can withdraw their items at any time, which does not change this copy. Before a new use, "
        )
        card += "fetch the CID again with `hydra-node dataset pull`, which leaves withdrawn items out.\n"
    if not isinstance(data, CampaignDataset):
        return card
    manifest = data.manifest
    card += f"\n## Provenance\n\nAccepted under the rule {markdown_cell(manifest.rule)}. Rows are in this order.\n\n"
    card += _header("Submission", "Contributor", "Rows", "Payload")
    for entry in manifest.entries:
        card += _row(entry.submission, entry.contributor, len(entry.accepted), entry.payload)
    if manifest.reference:
        card += _row("the reference", "the sponsor", manifest.reference.count, manifest.reference.payload)

    labels = with_role(data.declared_columns, "label")
    classes = next((column.names for column in labels if column.kind == "category"), ["all"])
    names = dict(enumerate([*classes, *manifest.wanted]))
    card += "\n## Coverage and acceptance when the campaign was scored\n\n"
    card += _header("Class or wanted group", "In the reference", "Submitted", "Accepted", "Acceptance")
    for number, known, given, taken in manifest.groups:
        card += _row(
            markdown_cell(names.get(number, "?")), known, given, taken, f"{taken / given:.1%}" if given else ""
        )
    return card


def describe_consent(terms: Sequence[DataTerms]) -> str:
    """Return the section of a card that quotes each consent statement in full, or "" if there is none."""
    section = ""
    for each in terms:
        if each.consent:
            section += f"\nContributors gave data under the license {markdown_cell(each.license)}, and agreed:\n\n"
            section += f"> {markdown_cell(' '.join(each.consent.split()), None)}\n"
    return f"\n## Consent\n{section}" if section else ""


def escape_markdown(line: str) -> str:
    """Escape a stranger's line of text, so that it can add no HTML, image or table cell to a card."""
    return "".join(f"\\{each}" if each in "\\|<>[]`" else each for each in line)


def markdown_cell(untrusted: str, limit: int | None = MAX_GROUP_NAME) -> str:
    """Return up to `limit` characters of a stranger's text as one escaped line."""
    shown = (each if each.isprintable() or each in _JOINERS else repr(each)[1:-1] for each in untrusted[:limit])
    return escape_markdown("".join(shown))


def _header(*names: str) -> str:
    return _row(*names) + _row(*["---"] * len(names))


def _row(*cells: object) -> str:
    return f"| {' | '.join(map(str, cells))} |\n"

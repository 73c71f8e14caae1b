"""Turn a user's files into a dataset in IPFS."""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from hydra_node.datasets import sharded
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.columns import Column, abbreviate, with_role
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.exporting.tables import write_rows
from hydra_node.datasets.lineage import NO_LICENSE
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.datasets.readers.table import Table, open_table
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.system.sandbox.scratch import temporary_folder

_FILE_CID = r"Qm[1-9A-HJ-NP-Za-km-z]{44}|baf(?:yb|kr)ei[a-z2-7]{52}"
_IPFS_PATH = re.compile(rf"(?:/ipfs/|ipfs:/+)?({_FILE_CID})(/.*)?")


def ipfs_path(source: str) -> tuple[Cid, list[str]] | None:
    """Parse a user's name for an ordinary file or folder in IPFS, such as "Qm.../train.csv" or "ipfs://bafybei...".

    Returns:
        The CID and the names of the path below it, or None for any other name, such as a dataset's CID.
    """
    match = _IPFS_PATH.fullmatch(source.replace(os.sep, "/"))
    return (Cid.parse(match[1]), list(filter(None, (match[2] or "").split("/")))) if match else None


def dataset_cid(source: str) -> Cid | None:
    """Parse a user's name for some data as the CID of a dataset, or return None for any other name, such as a path."""
    is_dataset = re.fullmatch(r"baf[a-z2-7]{40,}", source) and not ipfs_path(source)
    return Cid.parse(source) if is_dataset else None


@contextmanager
def scan(
    ipfs: Blocks,
    source: str,
    options: ReadOptions,
    report: Report,
    *,
    publishes: bool = False,
    pseudonyms: Pseudonyms | None = None,
) -> Iterator[Table]:
    """Open a file, a folder, an archive or the CID of a stored dataset as a `Table`, whose rows can then be read.

    The other arguments are those of `open_table`. A stored dataset is first copied to a temporary file, so the table
    does not need `ipfs` afterwards.
    """
    cid = dataset_cid(source)
    if cid is None:
        with open_table(source, options, report, publishes=publishes, pseudonyms=pseudonyms) as table:
            yield table
        return
    data = sharded.open_dataset(ipfs, cid)
    with temporary_folder() as folder:
        file = folder / f"{cid}.parquet"
        write_rows(data, range(len(data)), file, added={}, as_text=())
        with open_table(
            file, _keeping_roles(data.columns, options), report, publishes=publishes, pseudonyms=pseudonyms
        ) as table:
            table.lineage = data.lineage
            yield table


def _keeping_roles(columns: Sequence[Column], options: ReadOptions) -> ReadOptions:
    """Fill in the options that give an exported dataset its roles back, unless the user has named other columns."""
    kept = [column for column in columns if column.name not in options.drop]
    inputs = with_role(kept, "input")
    named: dict[str, Any] = {}
    for role in ("label", "prompt", "completion"):
        named[role] = ",".join(each.name for each in kept if each.role == role)
    for kind in ("text", "image", "messages"):
        named[kind] = ",".join(each.name for each in inputs if each.kind == kind)
    named["chosen"], named["rejected"] = "", ",".join(each.name for each in with_role(kept, "rejected"))
    if named["rejected"]:
        named["chosen"], named["completion"] = named["completion"], ""
    if named["messages"]:
        named["prompt"] = ""  # the turns before a conversation are found by their column's name
    if any(getattr(options, option) for option in named):
        named = {}
    scale = next((each.scale for each in inputs if each.kind == "array" and each.scale != 1), None)
    cells = [each.name for each in inputs if named and each.kind in ("number", "category")]
    if named and not options.translate:
        sides = [each.language for role in ("prompt", "completion") for each in kept if each.role == role]
        named["translate"] = ",".join(sides) if len(sides) == 2 and all(sides) else "none"
    named |= {"parts": "", "keep_silent": True, "keep_marks": True}
    return replace(options, scale=options.scale or scale, use=(*options.use, *cells), **named)


def create(
    ipfs: Blocks,
    source: str,
    options: ReadOptions,
    *,
    license_name: str,
    report: Report,
    like: Sequence[Column] = (),
    pseudonyms: Pseudonyms | None = None,
) -> Cid:
    """Import a file, a folder or an archive as a pinned dataset, and return its CID. The rows are streamed.

    Args:
        ipfs: The node that stores the dataset.
        source: A path, or the CID of a dataset to copy.
        options: Overrides for what is otherwise inferred.
        license_name: The license of the data. With "none", a copy of a dataset keeps its license.
        report: Receives progress and a description of what was read or left out.
        like: The columns to read, if the rows will join other data. By default, they are inferred.
        pseudonyms: Replaces the names of the speakers of recordings.

    Raises:
        InvalidDataError: The source is unreadable or ambiguous. The message names the file, row and column.
    """
    with scan(ipfs, source, options, report, publishes=True, pseudonyms=pseudonyms) as table:
        keeps_terms = bool(table.lineage.terms) and license_name in (NO_LICENSE, table.lineage.license_name)
        if table.lineage.origins and not keeps_terms:
            given = abbreviate([table.lineage.license_name])
            raise InvalidDataError(f"contributors gave this data under the license {given}", remedy="remove --license")
        columns = table.columns_like(like) if like else table.infer_columns(keep_unused=options.keep_unused)
        extra = [name for name in table.profiles if name not in columns]
        if like and extra:
            report(f"left out columns that the other data does not train on: {abbreviate(extra)}")
        lineage = None
        if keeps_terms:
            lineage = table.lineage_of(where for where, _ in table.rows(columns))
            license_name = lineage.license_name
        stored = tuple(columns.values())
        return sharded.write_batches(ipfs, stored, table.batches(columns), license_name=license_name, lineage=lineage)

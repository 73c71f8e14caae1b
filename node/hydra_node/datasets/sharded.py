"""Write datasets to IPFS as a stream (`write`), and read their rows lazily (`open_dataset`).

A dataset is a DAG-CBOR manifest that links to *partitions*: UnixFS directories of Parquet shards, each named after the
row of the partition at which it ends. A shard typically fits in one block, so reading a random row costs one verified
block read. Large rows, such as clips of speech, get smaller shards, because a trainer that fetches one row must
download the row's whole shard. `CampaignDataset` reads a campaign's accepted items through the same interface.
"""

import os
import re
import sys
import tempfile
import threading
import weakref
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property, lru_cache
from itertools import accumulate, islice, pairwise, repeat
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import numpy as np
from cachetools import LRUCache, cached
from numpy.typing import NDArray

from hydra_node.datasets import images, items
from hydra_node.datasets.campaign_manifest import ContentSource, Manifest, fetch_node, load_entry, load_reference
from hydra_node.datasets.columns import (
    LIST_KINDS,
    MAX_ROW_BYTES,
    Column,
    ColumnValues,
    Row,
    check_columns,
    to_node,
    with_role,
)
from hydra_node.datasets.errors import InvalidDataError, MalformedManifestError, unsupported_task_error
from hydra_node.datasets.lineage import DataTerms, Lineage
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld import dag, unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.system.sandbox.scratch import temporary_folder

if TYPE_CHECKING:
    from hydra_node.datasets.parquet import ParquetShard

CACHE_BYTES = 256 * 1024 * 1024
MAX_TAKE_BYTES = 4 * 1024**3
SHARD_BYTES = 240 * 1024
PARTITION_SHARDS = 256
MAX_NEW_CATEGORIES = 256
"""The most category names that contributors can add to a column and that still get a one-hot feature."""
_COLUMN_BYTES = 2048
"""Wide tables get larger shards, so that per-column overhead does not dominate."""
_FEW_ROWS = 64
"""A shard with at most so many rows is split. Splitting small rows would multiply the blocks, and compress worse."""
_PART_BYTES = 16 * 1024
"""The least average size of a split shard's parts, after compression. Nodes refuse many blocks below half of that."""
_GATHERED_BYTES = 4 * SHARD_BYTES  # of single rows, before they are cut into shards
_READ_ROWS = 32
_CACHED_PARTITIONS = 1024
_FORMAT = "hydra-parquet-1"
_SHARD_NAME = re.compile(r"([0-9]{8})\.parquet")


class _Partition(msgspec.Struct, forbid_unknown_fields=True):
    shards: Cid
    rows: Annotated[int, msgspec.Meta(gt=0, lt=10**8)]
    nbytes: Annotated[int, msgspec.Meta(gt=0)]


class _Manifest(msgspec.Struct, tag=_FORMAT, tag_field="format", forbid_unknown_fields=True):
    columns: tuple[Column, ...]
    license: str
    partitions: tuple[_Partition, ...]
    lineage: Lineage | None = None
    selection: str = ""


class DatasetReader(ABC):
    """Reads the rows of a dataset in IPFS on demand, with bounded memory. It is thread-safe. See `open_dataset`.

    Attributes:
        cid: The CID of the dataset's manifest.
        declared_columns: The names, types and roles of the columns, according to the manifest.
        lineage: Who gave the rows, and on what terms.
        license_name: The licenses of those terms, as one expression.
        nbytes: The size of the download, as the manifest declares it.
        selection: If the rows are from a campaign, a digest of its review that no withdrawal changes. Otherwise "".
    """

    selection = ""

    def __init__(self, cid: Cid, columns: tuple[Column, ...], lineage: Lineage, nbytes: int, parts: list[int]) -> None:
        self.cid = cid
        self.declared_columns = columns
        self.lineage = lineage
        self.license_name = lineage.license_name
        self.nbytes = nbytes
        self._starts = [0, *accumulate(parts)]  # the first row of each partition or submission, and the end

    @cached_property
    def columns(self) -> tuple[Column, ...]:
        """The names, types and roles of the dataset's columns, including any categories that contributors added."""
        return self.declared_columns

    @property
    def has_recordings(self) -> bool:
        """Whether the rows are recordings of speech."""
        return any(column.kind == "audio" for column in with_role(self.declared_columns, "input"))

    def high_cardinality_columns(self) -> dict[str, int]:
        """Find the categorical columns to which contributors have added more than `MAX_NEW_CATEGORIES` new values.

        Returns:
            For the name of each such column, the number of its categories that training keeps.
        """
        limits = {column.name: len(column.names) + MAX_NEW_CATEGORIES for column in self.declared_columns}
        return {column.name: limits[column.name] for column in self.columns if len(column.names) > limits[column.name]}

    def used_columns(self) -> tuple[Column, ...]:
        """Return the columns that training uses, which determine a model's inputs and classes.

        A column to which contributors added very many categories loses the rarest of them. Otherwise one contributor
        could make a network arbitrarily wide.

        Raises:
            InvalidDataError: The dataset has several labels in a row, or tagged words, which only Hydra 0.5 trained on.
        """
        limits = self.high_cardinality_columns()
        used = [column for column in self.columns if column.role != "unused"]
        if any(column.kind in LIST_KINDS for column in used):
            remedy = "save it with `hydra-node dataset pull`, and make one label or one text of each list"
            raise unsupported_task_error("several labels in a row, or a tag for each word", remedy)
        return tuple(msgspec.structs.replace(column, names=column.names[: limits.get(column.name)]) for column in used)

    def contributors(self) -> Iterator[str]:
        """Yield the address of each row's contributor, or "" if it is unknown. After the last row, yield "" forever."""
        return repeat("")

    def __len__(self) -> int:
        return self._starts[-1]

    def __iter__(self) -> Iterator[Row]:
        return self._read(range(len(self)))

    def read(self, indices: Sequence[int] | NDArray[np.integer]) -> Iterator[Row]:
        """Yield the rows at `indices` in the order given, fetching only a few at a time. This raises the errors of
        `take`.
        """
        for start in range(0, len(indices), _READ_ROWS):
            yield from self.take(indices[start : start + _READ_ROWS])

    def take(self, indices: Sequence[int] | NDArray[np.integer], max_row_bytes: int = MAX_TAKE_BYTES) -> list[Row]:
        """Return the rows at `indices`, in the order given.

        Raises:
            IndexError: An index is not in `range(len(self))`.
            MalformedManifestError: The data contradicts the manifest.
            InvalidDataError: The rows exceed `MAX_TAKE_BYTES`, or one of them exceeds `max_row_bytes`.
            StorageError: The data cannot be fetched.
        """
        wanted = np.asarray(indices, np.int64).tolist()
        ascending = sorted(set(wanted))
        if ascending and not 0 <= ascending[0] <= ascending[-1] < len(self):
            raise IndexError(f"index out of range for a dataset of {len(self)} rows")
        sized = [column.name for column in self.columns if column.kind not in ("number", "category")]
        rows = {}
        total = 0
        for index, row in zip(ascending, self._read(ascending), strict=True):
            rows[index] = row
            size = 8 * (len(row) - len(sized)) + sum(_size(row[name]) for name in sized)
            if size > max_row_bytes:
                raise InvalidDataError(
                    f"row {index + 1:,} has {size:,} bytes",
                    expected=f"at most {max_row_bytes:,}",
                    remedy="store only the values that are trained on",
                )
            total += size
            if total > MAX_TAKE_BYTES:
                raise InvalidDataError(
                    f"{len(rows)} rows exceed {MAX_TAKE_BYTES:,} bytes", remedy="use smaller batches"
                )
        return [rows[index] for index in wanted]

    @abstractmethod
    def _read(self, ascending: Iterable[int]) -> Iterator[Row]: ...


def _size(value: Any) -> int:
    if isinstance(value, np.ndarray):
        return value.nbytes
    return len(value if isinstance(value, bytes) else str(value))


def open_dataset(ipfs: ContentSource, cid: Cid) -> DatasetReader:
    """Open a dataset created by `write` or by a campaign. Only the manifest is fetched, and nothing is pinned.

    A manifest that this accepts links only to its own parts, files and directories, so it is safe to
    pin within its `nbytes`.

    Args:
        ipfs: The source of the blocks, such as an `Blocks`.
        cid: CID of the manifest.

    Raises:
        MalformedManifestError: `cid` is not a valid dataset.
    """
    stored = fetch_node(ipfs, cid)
    dataset = _open_manifest(ipfs, cid, stored.value)
    dataset.nbytes += stored.part_bytes
    return dataset


def _open_manifest(ipfs: ContentSource, cid: Cid, node: dag.Node) -> DatasetReader:
    if not isinstance(node, dict) or node.get("format") != _FORMAT:
        return CampaignDataset(ipfs, cid, Manifest.from_node(node))
    try:
        manifest = msgspec.convert(node, _Manifest)
    except msgspec.ValidationError as error:
        raise MalformedManifestError(f"manifest: {error}") from error
    check_columns(manifest.columns)
    if any(partition.shards.codec is not Multicodec.DAG_PB for partition in manifest.partitions):
        raise MalformedManifestError("manifest: a partition is not a directory of shards")
    return _ParquetDataset(ipfs, cid, manifest)


def write(
    ipfs: Blocks,
    columns: Sequence[Column],
    rows: Iterable[Row],
    *,
    license_name: str,
    lineage: Lineage | None = None,
    selection: str = "",
) -> Cid:
    """Store rows in IPFS as a pinned dataset of Parquet shards, and return its CID. The rows are streamed.

    The CID depends only on the input and on the version of pyarrow. Rows that come from other datasets have a
    `lineage`, whose terms readers take in place of `license_name`. See `DatasetReader` for the `selection`.

    Raises:
        InvalidDataError: There are no rows, or a row is too large or does not fit the columns.
    """
    return _write_tables(ipfs, columns, _gather(columns, rows), license_name, lineage, selection=selection)


def write_batches(
    ipfs: Blocks,
    columns: Sequence[Column],
    batches: Iterable[Mapping[str, ColumnValues]],
    *,
    license_name: str,
    lineage: Lineage | None = None,
) -> Cid:
    """Store rows like `write`, and with the same CID, but take them in batches of values by their column's name."""
    from hydra_node.datasets import parquet  # imports pyarrow

    tables = (parquet.table_of_values(columns, batch) for batch in batches)
    return _write_tables(ipfs, columns, tables, license_name, lineage)


def _write_tables(
    ipfs: Blocks,
    columns: Sequence[Column],
    tables: Iterable[Any],
    license_name: str,
    lineage: Lineage | None,
    *,
    selection: str = "",
) -> Cid:
    check_columns(columns)
    shards = _encode_shards(tables, limit=max(SHARD_BYTES, _COLUMN_BYTES * len(columns)))
    partitions: list[_Partition] = []
    # Temporary pins protect the partitions from garbage collection until the manifest is pinned.
    with ExitStack() as pins:
        while partition := _add_partition(ipfs, islice(shards, PARTITION_SHARDS)):
            if partition not in partitions:
                pins.callback(ipfs.unpin, partition.shards)
            partitions.append(partition)
        if not partitions:
            raise InvalidDataError("the dataset has no rows")
        links: list[dag.Node] = [msgspec.structs.asdict(partition) for partition in partitions]
        node = {"format": _FORMAT, "columns": to_node(columns), "license": license_name, "partitions": links}
        if lineage:
            node["lineage"] = msgspec.to_builtins(lineage)
        if selection:
            node["selection"] = selection
        return ipfs.put_large_node(node)


def _gather(columns: Sequence[Column], rows: Iterable[Row]) -> Iterator[Any]:
    """Yield single rows as Arrow tables of a bounded size."""
    from hydra_node.datasets import parquet  # imports pyarrow

    pending: list[list[Any]] = []
    total = 0
    for row in rows:
        pending.append([parquet.to_cell(column, row[column.name]) for column in columns])
        total += sum(map(sys.getsizeof, pending[-1]))
        if total > max(_GATHERED_BYTES, 4 * _COLUMN_BYTES * len(columns)):
            yield parquet.table_of_cells(columns, pending)
            pending, total = [], 0
    if pending:
        yield parquet.table_of_cells(columns, pending)


def _encode_shards(tables: Iterable[Any], limit: int) -> Iterator[tuple[bytes, int]]:
    """Cut Arrow tables into shards of at most `limit` bytes, or of one row. Each comes with its number of rows."""
    import pyarrow as pa

    from hydra_node.datasets import parquet

    pending = None
    sizes = np.empty(0, np.int64)
    done = 0
    for table in tables:
        pending = table if pending is None else pa.concat_tables([pending, table])
        sizes = np.append(sizes, parquet.row_sizes(table))
        for row in np.flatnonzero(sizes > MAX_ROW_BYTES):
            raise InvalidDataError(
                f"row {done + row + 1} has {sizes[row]:,} bytes", expected=f"at most {MAX_ROW_BYTES:,}"
            )
        while (count := max(1, int((sizes[: parquet.MAX_SHARD_ROWS].cumsum() <= limit).sum()))) < len(sizes):
            yield from _encode_parts(pending.slice(0, count))
            pending, sizes, done = pending.slice(count), sizes[count:], done + count
    if pending is not None:
        yield from _encode_parts(pending)


def _encode_parts(rows: Any) -> Iterator[tuple[bytes, int]]:
    """Yield an Arrow table as one shard or, if its rows are large, as several. Each comes with its number of rows."""
    from hydra_node.datasets import parquet  # imports pyarrow

    whole = parquet.encode(rows)
    parts = min(len(rows), len(whole) // _PART_BYTES)
    if parts < 2 or len(rows) > _FEW_ROWS:
        yield whole, len(rows)
        return
    for start, stop in pairwise(len(rows) * number // parts for number in range(parts + 1)):
        yield parquet.encode(rows.slice(start, stop - start)), stop - start


def _add_partition(ipfs: Blocks, shards: Iterable[tuple[bytes, int]]) -> _Partition | None:
    rows = nbytes = 0
    with temporary_folder() as folder:
        for data, count in shards:
            rows += count
            nbytes += Path(folder, f"{rows:08}.parquet").write_bytes(data)
        return _Partition(ipfs.add(folder), rows, nbytes) if rows else None


class _ParquetDataset(DatasetReader):
    def __init__(self, content: ContentSource, cid: Cid, manifest: _Manifest) -> None:
        self._content = content
        self._partitions = manifest.partitions
        self.selection = manifest.selection
        nbytes = sum(partition.nbytes for partition in self._partitions)
        lineage = manifest.lineage or Lineage((DataTerms(manifest.license),))
        super().__init__(cid, manifest.columns, lineage, nbytes, [each.rows for each in self._partitions])
        self._listing = lru_cache(_CACHED_PARTITIONS)(self._fetch_listing)
        cache: LRUCache[Any, ParquetShard] = LRUCache(CACHE_BYTES, getsizeof=lambda shard: shard.nbytes)
        self._shard = cached(cache, key=lambda *key: key, lock=threading.Lock())(self._fetch_shard)

    def _read(self, ascending: Iterable[int]) -> Iterator[Row]:
        end = 0
        for index in ascending:
            if index >= end:
                partition = bisect_right(self._starts, index) - 1
                starts, _ = self._listing(partition)
                number = bisect_right(starts, index) - 1
                shard = self._shard(partition, number)
                start, end = starts[number : number + 2]
            yield shard.row(index - start)

    def _fetch_listing(self, partition: int) -> tuple[list[int], list[Cid]]:
        """Return the `n + 1` row boundaries and the `n` CIDs of a partition's shards."""
        folder = self._partitions[partition].shards
        first, last = self._starts[partition : partition + 2]
        links = unixfs.list_directory(folder, self._content.block(folder))
        names = [_SHARD_NAME.fullmatch(link.name) for link in links]
        starts = [first, *(first + int(name[1]) for name in names if name)]
        if not len(starts) - 1 == len(links) <= PARTITION_SHARDS or starts != sorted(starts) or starts[-1] != last:
            raise MalformedManifestError(f"the shards in {folder} do not match the manifest {self.cid}")
        return starts, [link.cid for link in links]

    def _fetch_shard(self, partition: int, number: int) -> ParquetShard:
        from hydra_node.datasets import parquet  # imports pyarrow

        starts, cids = self._listing(partition)
        data = self._content.cat(cids[number], parquet.MAX_SHARD_BYTES)
        return parquet.ParquetShard(self.columns, data, starts[number + 1] - starts[number])


class CampaignDataset(DatasetReader):
    """Reads the dataset that a campaign has collected: the accepted items, followed by the sponsor's own examples.

    Each submission is downloaded and validated when it is first needed, and then kept in a temporary file.
    """

    def __init__(self, content: ContentSource, cid: Cid, manifest: Manifest) -> None:
        self.manifest = manifest
        self.selection = manifest.selection
        self._content = content
        counts = [len(entry.accepted) for entry in manifest.entries]
        if manifest.reference:
            counts.append(manifest.reference.count)
        super().__init__(cid, manifest.columns, manifest.lineage, manifest.download_bytes(), counts)
        self._offsets: dict[int, list[int]] = {}  # by part: where its items start in the spool, and the last one ends
        self._lock = threading.Lock()
        self._spool = tempfile.TemporaryFile()  # noqa: SIM115
        weakref.finalize(self, self._spool.close)

    @cached_property
    def columns(self) -> tuple[Column, ...]:
        """The columns, completed with the categories and missing values that contributors added. This may read every
        row.

        The manifest does not list those categories, since it has a bounded size and must not reveal withdrawn data.
        """
        extensible = [
            column.name
            for column in self.declared_columns
            if column.kind in ("number", "category") and column.role != "label"
        ]
        seen = {column.name: Counter[str | None]() for column in self.declared_columns}
        for values in self._cells(range(len(self) if extensible else 0)):
            for name in extensible:
                if not isinstance(values[name], float):
                    seen[name][values[name]] += 1
        return tuple(_completed(column, seen[column.name]) for column in self.declared_columns)

    def contributors(self) -> Iterator[str]:
        for entry in self.manifest.entries:
            yield from repeat(entry.contributor, len(entry.accepted))
        yield from repeat("")

    def _read(self, ascending: Iterable[int]) -> Iterator[Row]:
        for values in self._cells(ascending):
            yield {column.name: self._row_value(column, values[column.name]) for column in self.columns}

    def _row_value(self, column: Column, value: Any) -> Any:
        if value is None:
            return None
        match column.kind:
            case "category":
                return column.indices[value]
            case "categories" | "tags":
                return [column.indices[name] for name in value]
            case "image":
                return images.encode(value)
        return value

    def _cells(self, ascending: Iterable[int]) -> Iterator[items.Cells]:
        for index in ascending:
            entry = bisect_right(self._starts, index) - 1
            offsets = self._offsets.get(entry) or self._fetch(entry)
            place = index - self._starts[entry]
            with self._lock:
                self._spool.seek(offsets[place])
                item = self._spool.read(offsets[place + 1] - offsets[place])
            yield items.parse(self.declared_columns, item)

    def _fetch(self, entry: int) -> list[int]:
        """Spool the items of a submission or of the reference, and return their offsets."""
        found = self._load(entry)
        with self._lock:
            if entry not in self._offsets:  # another thread may have fetched them meanwhile
                start = self._spool.seek(0, os.SEEK_END)
                self._spool.writelines(found)
                self._spool.flush()
                self._offsets[entry] = list(accumulate(map(len, found), initial=start))
            return self._offsets[entry]

    def _load(self, entry: int) -> Sequence[items.Item]:
        manifest = self.manifest
        if entry < len(manifest.entries):
            return load_entry(self._content, manifest.columns, manifest.entries[entry])
        assert manifest.reference is not None
        found = load_reference(self._content, manifest.columns, manifest.reference.payload)
        if len(found) != manifest.reference.count:
            raise MalformedManifestError(
                f"the reference has {len(found)} items", expected=str(manifest.reference.count)
            )
        return found


def _completed(column: Column, seen: Counter[str | None]) -> Column:
    """Return a campaign's column as that of a dataset, given how often each name, or None if missing, was `seen` in it.

    Known names keep their indices. New ones follow, the most frequent first.
    """
    by_frequency = [name for name, _ in seen.most_common() if name is not None]
    names = tuple(dict.fromkeys([*column.names, *by_frequency]))
    shape = column.shape if column.kind in ("array", "image", "text", "audio") else ()
    return msgspec.structs.replace(column, names=names, shape=shape, missing=column.missing or None in seen)

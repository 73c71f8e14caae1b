"""Choose a job's validation samples so that the model has seen none of their inputs.

A spec holds out the samples at certain positions, which follow from its seed. The sponsor groups the rows that share an
input, and moves whole groups to those positions, so trainers and validators need to know nothing about groups.
In the same way, it moves the samples that `--balance-by` repeats to the start of the training split.
"""

import hashlib
import io
import tempfile
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import IO, NamedTuple

import msgspec
import numpy as np
from numpy.typing import ArrayLike, NDArray

from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.data.samples import split_order
from hydra_node.datasets.columns import Row
from hydra_node.models import balancing
from hydra_node.models.options import InvalidRequestError, Note, TrainingOptions
from hydra_node.system.terminal import pluralize


class EncodedRow(NamedTuple):
    """The samples of one source row, of which there is at least one.

    Attributes:
        samples: What the job stores.
        inputs: The `fingerprint` of the row's input, without its label. Further ones stand for inputs that the row
            answers along the way, such as the earlier prompts of a conversation.
        balanced_group: The name of the row's group under `--balance-by`.
    """

    samples: Sequence[Row]
    inputs: Sequence[int]
    balanced_group: str = ""


class Split(NamedTuple):
    """A job's `size` samples in the order in which to store them, how many its spec holds out, and its `repeats`."""

    samples: Iterator[Row]
    size: int
    held_out: int
    repeats: tuple[int, ...]


def fingerprint(*parts: ArrayLike) -> int:
    """Return 64 bits that are equal for equal numbers. A collision merely keeps two rows together."""
    digest = hashlib.sha256()
    for part in parts:
        values = np.asarray(part, np.float64) + 0.0  # turns -0.0 into 0.0
        digest.update(values.size.to_bytes(8))
        digest.update(values.tobytes())
    return int.from_bytes(digest.digest()[:8], signed=True)


@contextmanager
def split_rows(
    rows: Iterable[EncodedRow], wanted: Callable[[int], int], options: TrainingOptions, note: Note
) -> Iterator[Split]:
    """Read all rows into a temporary file, and yield their samples with the held-out ones in place.

    Args:
        rows: At least one row.
        wanted: Maps the number of samples to how many of them should be held out.
        options: The sponsor's choices.
        note: Receives the number of copies, and any change to the size of the validation split.

    Raises:
        InvalidRequestError: The sponsor asks for a validation split, but all samples belong together.
    """
    with tempfile.TemporaryFile() as file:
        spool = _Spool(file)
        for row in rows:
            spool.add(row)
        row_groups = spool.group_rows()
        copies = len(row_groups) - len(np.unique(row_groups))
        if copies:
            note(f"found {pluralize(copies, 'row')} with the input of another; copies stay on one side of the split")

        groups = np.repeat(row_groups, spool.sample_counts)
        size = len(groups)
        positions = split_order(options.seed, size).indices(0, size)
        is_held_out = _hold_out(groups, positions, wanted(size), is_required=bool(options.validation_split))
        held_out = int(is_held_out.sum())
        if held_out != wanted(size):
            note(
                f"holding out {pluralize(held_out, 'sample')} instead of {wanted(size):,}, "
                "because samples with the same input or from the same row stay together"
            )
        order = _arrange(is_held_out, positions[:held_out])
        repeats: tuple[int, ...] = ()
        if options.balance_by:
            training = positions[held_out:] if held_out else np.arange(size)  # as in `SampleSource.split`
            order[training], repeats = _balance(spool, order[training], options.seed, note)
        yield Split(map(spool.read, order), size, held_out, repeats)


class _Spool:
    """Samples on disk, and a few numbers about each row in memory."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._offsets = array("q", [0])
        self.sample_counts = array("q")
        self.balanced_groups = array("q")
        self.balanced_group_numbers: dict[str, int] = {}
        self._inputs = array("q")
        self._further_inputs = array("q")  # pairs of a row's input and one that it answers too

    def add(self, row: EncodedRow) -> None:
        own, *further = row.inputs
        self._inputs.append(own)
        for other in further:
            self._further_inputs.extend((own, other))
        self.sample_counts.append(len(row.samples))
        numbers = self.balanced_group_numbers
        self.balanced_groups.append(numbers.setdefault(row.balanced_group, len(numbers)))
        for sample in row.samples:
            self._file.write(msgspec.msgpack.encode(sample, enc_hook=_encode_array))
            self._offsets.append(self._file.tell())

    def read(self, index: int) -> Row:
        start, stop = self._offsets[index : index + 2]
        self._file.seek(start)
        sample: Row = msgspec.msgpack.decode(self._file.read(stop - start), ext_hook=_decode_array)
        return sample

    def group_rows(self) -> Indices:
        """Return a number for each row, which it shares with every row that answers its input."""
        inputs, groups = np.unique(self._inputs, return_inverse=True)
        pairs = np.asarray(self._further_inputs).reshape(-1, 2)
        # Only a row's own input connects it to others, or all conversations that begin with "Hi" would be one group.
        pairs = pairs[np.isin(pairs[:, 1], inputs)]
        if not len(pairs):
            return groups
        parents = np.arange(len(inputs))  # a disjoint-set forest

        def root(group: int) -> int:
            while parents[group] != group:
                parents[group] = parents[parents[group]]
                group = parents[group]
            return group

        for own, other in np.searchsorted(inputs, pairs):
            parents[root(own)] = root(other)
        return np.fromiter(map(root, groups), np.int64)


def _balance(spool: _Spool, training: Indices, seed: int, note: Note) -> tuple[Indices, tuple[int, ...]]:
    """Return the `training` samples with the most often drawn first, and the spec's `repeats` for that order."""
    rows = np.repeat(np.arange(len(spool.sample_counts)), spool.sample_counts)[training]
    groups = np.asarray(spool.balanced_groups)[rows]
    draws = balancing.count_draws(groups, rows, seed)
    for line in balancing.describe_groups(list(spool.balanced_group_numbers), groups, draws):
        note(line)
    repeats = tuple(int((draws > times).sum()) for times in range(1, draws.max()))
    return training[np.argsort(-draws, kind="stable")], repeats


def _encode_array(values: ArrayLike) -> msgspec.msgpack.Ext:
    encoded = io.BytesIO()
    np.save(encoded, values, allow_pickle=False)
    return msgspec.msgpack.Ext(0, encoded.getvalue())


def _decode_array(_code: int, data: memoryview) -> object:
    return np.load(io.BytesIO(data), allow_pickle=False)


def _hold_out(groups: Indices, shuffled: Indices, wanted: int, *, is_required: bool) -> NDArray[np.bool_]:
    """Return which samples to hold out: whole groups of about `wanted` samples in total.

    Args:
        groups: The group of each sample.
        shuffled: The indices of all samples in random order.
        wanted: The intended number of samples.
        is_required: Whether far too many are better than none.
    """
    sizes = np.bincount(groups)
    _, first_samples = np.unique(groups, return_index=True)
    # One sample stands for each group. Otherwise the most frequent inputs would be the likeliest to go untrained.
    candidates = groups[shuffled[np.isin(shuffled, first_samples)]]
    if is_required and len(candidates) < 2:
        raise InvalidRequestError(
            "nothing can be held out, because all samples have the same input or come from one row",
            remedy="divide the data into several rows, or pass --validation-split 0",
        )
    chosen = []
    room = wanted
    for group in candidates:
        if not room:
            break
        if sizes[group] <= room:
            chosen.append(group)
            room -= sizes[group]
    if not chosen and len(candidates) > 1:
        smallest = candidates[sizes[candidates].argmin()]
        if is_required or sizes[smallest] <= 2 * wanted:
            chosen.append(smallest)
    return np.isin(groups, chosen)


def _arrange(is_held_out: NDArray[np.bool_], positions: Indices) -> Indices:
    """Return the sample to store at each position, after swapping the held-out samples into `positions`."""
    misplaced = np.setdiff1d(np.flatnonzero(is_held_out), positions)
    free = positions[~is_held_out[positions]]
    order = np.arange(len(is_held_out))
    order[free] = misplaced
    order[misplaced] = free
    return order

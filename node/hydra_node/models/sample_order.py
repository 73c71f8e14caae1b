"""Order a job's samples so that the held-out ones lie at the positions that trainers use for validation.

Trainers and validators hold out the samples at certain positions, which follow from the job's seed. The sponsor moves
the samples of the held-out rows to those positions, so nobody else needs to know how `datasets.splitting` chose them.
"""

import tempfile
from array import array
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import IO, NamedTuple

import msgspec
import numpy as np
from numpy.typing import ArrayLike, NDArray

from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.data.samples import split_order
from hydra_node.datasets.columns import Row
from hydra_node.models.options import InvalidRequestError


class OrderedSamples(NamedTuple):
    """A job's samples in the order in which to store them.

    Attributes:
        samples: The samples, which can be read once while their `SampleSpool` is open.
        rows: For each sample, the index of the row of the sponsor's dataset from which the sample was made.
        held_out: The number of validation samples.
    """

    samples: Iterator[Row]
    rows: Indices
    held_out: int


class SampleSpool:
    """Collects a job's samples in a temporary file, to read them in another order. Create it with `open_spool`."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._offsets = array("q", [0])
        self._rows = array("q")

    def add(self, row: int, samples: Iterable[Row]) -> None:
        """Append the preprocessed `samples` that were made from the source dataset's row with the index `row`."""
        for sample in samples:
            self._file.write(msgspec.msgpack.encode(sample, enc_hook=_encode_array))
            self._offsets.append(self._file.tell())
            self._rows.append(row)

    def arrange(self, validation_rows: Indices, seed: int) -> OrderedSamples:
        """Return all samples in the order in which to store them, with the held-out ones at the validation positions.

        Args:
            validation_rows: The indices of the source dataset's held-out rows.
            seed: The job's seed, from which trainers derive the positions that they hold out.

        Raises:
            InvalidRequestError: No sample is left for training.
        """
        rows = np.asarray(self._rows)
        is_held_out = np.isin(rows, validation_rows)
        held_out = int(is_held_out.sum())
        if held_out == len(rows):
            raise InvalidRequestError("only held-out rows can be read", remedy="pass --validation-split 0")
        positions = split_order(seed, len(rows)).indices(0, len(rows))
        order = _swap_into(is_held_out, positions[:held_out])
        return OrderedSamples(map(self._read, order), rows[order], held_out)

    def _read(self, index: int) -> Row:
        start, stop = self._offsets[index : index + 2]
        self._file.seek(start)
        sample: Row = msgspec.msgpack.decode(self._file.read(stop - start), ext_hook=_decode_array)
        return sample


@contextmanager
def open_spool() -> Iterator[SampleSpool]:
    """Yield an empty `SampleSpool`, whose file is deleted on exit."""
    with tempfile.TemporaryFile() as file:
        yield SampleSpool(file)


def _encode_array(values: ArrayLike) -> msgspec.msgpack.Ext:
    values = np.asarray(values)
    return msgspec.msgpack.Ext(0, msgspec.msgpack.encode((values.dtype.str, values.shape, values.tobytes())))


def _decode_array(_code: int, data: memoryview) -> object:
    dtype, shape, content = msgspec.msgpack.decode(data)
    return np.frombuffer(content, dtype).reshape(shape)


def _swap_into(is_held_out: NDArray[np.bool_], positions: Indices) -> Indices:
    """Return the sample to store at each position, after swapping the held-out samples into `positions`."""
    misplaced = np.setdiff1d(np.flatnonzero(is_held_out), positions)
    free = positions[~is_held_out[positions]]
    order = np.arange(len(is_held_out))
    order[free] = misplaced
    order[misplaced] = free
    return order

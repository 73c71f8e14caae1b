"""The files of a program's frozen tensors, and their mapping into memory.

The tensors lie one after another in a stream of bytes, which is cut into files. Each tensor is padded with zeros to a
multiple of ALIGNMENT. Names and shapes are in the manifest only.
The stream therefore depends on nothing but the base model: jobs with other adapters, data or lengths share its blocks,
and a machine downloads them once.
"""

import errno
import itertools
import mmap
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np

from hydra_node.compute.engine.manifest import FROZEN_PREFIX, FrozenTensor
from hydra_node.compute.exact.graph import Array, DType
from hydra_node.compute.exact.weights import CompactWeight, Encoding, Frozen, encode, stored_array
from hydra_node.system.filesystem import folder_on_disk

ALIGNMENT = 64
FILE_BYTES = 32 << 20  # each is read into memory as a whole


def describe(tensors: Mapping[str, Frozen], encodings: Mapping[str, Encoding]) -> tuple[FrozenTensor, ...]:
    """Return the manifest's entries for tensors by their input names. Those without an encoding take 32 bits."""
    entries = []
    for name, tensor in tensors.items():
        dtype = DType.FLOAT if isinstance(tensor, CompactWeight) else DType(tensor.dtype.name)
        encoding = encodings.get(name, Encoding.FLOAT32)
        entries.append(FrozenTensor(name=name, dtype=dtype, shape=tensor.shape, encoding=encoding))
    return tuple(entries)


def stream_bytes(entries: Iterable[FrozenTensor]) -> int:
    """Return the size of the stream that holds `entries`."""
    return sum(_aligned(entry.encoding.nbytes(entry.size)) for entry in entries)


def write(folder: Path, entries: Sequence[FrozenTensor], tensors: Mapping[str, Frozen]) -> None:
    """Write the stream into an existing folder. Only one tensor at a time is converted to its encoding."""
    written = 0
    for part in itertools.chain.from_iterable(_parts(entry, tensors[entry.name]) for entry in entries):
        remaining = part
        while len(remaining):
            number, used = divmod(written, FILE_BYTES)
            piece, remaining = remaining[: FILE_BYTES - used], remaining[FILE_BYTES - used :]
            with (folder / f"{FROZEN_PREFIX}{number:05}.bin").open("ab" if used else "wb") as file:
                written += file.write(piece.data)


def _parts(entry: FrozenTensor, tensor: Frozen) -> Iterator[Array]:
    stored = stored_array(encode(tensor, entry.encoding))
    yield stored.reshape(-1).view(np.uint8)
    yield np.zeros(_aligned(stored.nbytes) - stored.nbytes, np.uint8)


def map_stream(entries: Sequence[FrozenTensor], contents: Iterable[bytes]) -> dict[str, Frozen]:
    """Copy a stream to a temporary file, and return its tensors by name as read-only views of that file.

    The system can drop such pages whenever the machine's owner needs the memory, and read them again later. The file
    has no name, so it disappears with its last view, or with the process however that ends.

    Args:
        entries: The tensors of the stream.
        contents: The stream's files in order, which have `stream_bytes(entries)` bytes in all.

    Raises:
        OSError: The disk is full. This is no HydraError, which a validator could take for a fault of the job.
    """
    if not entries:
        return {}
    folder = folder_on_disk() or tempfile.gettempdir()
    size = stream_bytes(entries)
    try:
        with tempfile.TemporaryFile(prefix="hydra-weights-", dir=folder) as file:
            file.writelines(contents)
            file.flush()
            stream = mmap.mmap(file.fileno(), size, access=mmap.ACCESS_READ)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        reason = f"{folder} has no room for the model's {size / 1e6:,.0f} MB of frozen weights"
        raise OSError(error.errno, f"{reason} (TMPDIR selects another folder)") from error
    tensors = {}
    offset = 0
    for entry in entries:
        tensors[entry.name] = _view(stream, offset, entry)
        offset += stream_bytes([entry])
    return tensors


def _view(stream: mmap.mmap, offset: int, entry: FrozenTensor) -> Frozen:
    if entry.encoding is Encoding.FLOAT32:
        return np.frombuffer(stream, entry.dtype.value, entry.size, offset).reshape(entry.shape)
    codes = np.frombuffer(stream, entry.encoding.code_type, entry.size, offset)
    return CompactWeight(entry.encoding, codes.reshape(entry.shape))


def _aligned(size: int) -> int:
    return -(-size // ALIGNMENT) * ALIGNMENT

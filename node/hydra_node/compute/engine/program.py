"""Write and load a job's *program*: the folder with the graphs of its loss and gradient, and its initial weights.

The sponsor traces a model into this folder (see docs/reference/training.md), and trainers run it in place of any code.
Nothing in it is trusted: `load_program` checks it against the job's spec, so running it costs at most its counted
operations and memory.

The frozen tensors lie one after another in a stream of bytes, which is cut into files. Each tensor is padded with zeros
to a multiple of FROZEN_ALIGNMENT, and its name and shape are only in the manifest. The stream therefore depends on
nothing but the base model: jobs with other adapters, data or lengths share its blocks, and a machine downloads them
once.
"""

import errno
import itertools
import mmap
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, Protocol
from weakref import WeakValueDictionary

import numpy as np
from blake3 import blake3
from msgspec import ValidationError

from hydra_node.compute.data.feeds import Feed, collate
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine import serialization
from hydra_node.compute.engine.frozen_stage import split_graph
from hydra_node.compute.engine.manifest import (
    FROZEN_PREFIX,
    MANIFEST_FILE,
    TRAINABLE_PREFIX,
    Bucket,
    FrozenTensor,
    ProgramLayout,
    ProgramManifest,
    evaluation_file,
    gradient_file,
    list_sample_buckets,
)
from hydra_node.compute.exact.execution_trace import TRACE_SIZE, with_trace
from hydra_node.compute.exact.graph import Array, DType, Graph, InvalidGraphError, TensorType
from hydra_node.compute.exact.weights import CompactWeight, Encoding, Frozen, encode, release, stored_array
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import EngineSpec
from hydra_node.datasets.columns import Column, Row
from hydra_node.errors import HydraError
from hydra_node.events import with_progress
from hydra_node.system.filesystem import folder_on_disk

MAX_MANIFEST_BYTES = 8 << 20
MAX_GRAPH_BYTES = 128 << 20  # of all graphs together
MAX_OPERATIONS = 1 << 45  # of one micro-batch: some minutes on one core
SHARD_BYTES = 128 << 20  # reading a file of weights briefly takes twice its size
FROZEN_ALIGNMENT = 64
FROZEN_FILE_BYTES = 32 << 20  # each is read into memory as a whole
SCORES = ("loss", "correct", "targets")
_REMEDY = "choose another job, or create this one again"

_graphs_in_use = WeakValueDictionary[bytes, Graph]()
"""The checked graphs to which this process still refers, by the digest of their file.

Checking a model's graphs and planning them for the executor takes seconds, and a plan lasts as long as its graph.
"""


class SizedFile(Protocol):
    """A readable file with a `name` and a `size` in bytes that is stored elsewhere, such as in the block store."""

    @property
    def name(self) -> str: ...
    @property
    def size(self) -> int: ...
    def read_bytes(self) -> bytes: ...


ProgramFile = Path | SizedFile
"""One file of a job's program (its graphs and initial weights): a local path, or a file in a store such as IPFS."""


class Graphs(NamedTuple):
    """The two graphs that a job has for one shape of micro-batch: one for training, and one for evaluation.

    Attributes:
        gradient: Computes "gradient/<name>" for each parameter, and the weighted sum "loss" of shape ().
            `write_program` adds the execution trace, "trace".
        evaluation: Computes "loss", and optionally "correct" and "targets", each of shape (rows,).
    """

    gradient: Graph
    evaluation: Graph


class Counts(NamedTuple):
    """The size of a job's model as its spec states it: trainable parameters, frozen elements, and their bytes."""

    parameters: int
    frozen: int
    frozen_bytes: int

    @classmethod
    def of(cls, manifest: ProgramManifest) -> Counts:
        """Count the tensors that a program's manifest lists."""
        parameters, frozen = (sum(each.size for each in group) for group in (manifest.parameters, manifest.frozen))
        return cls(parameters, frozen, frozen_stream_bytes(manifest.frozen))


@dataclass(frozen=True, slots=True)
class Program(ProgramLayout):
    """A job's validated graphs and the files of its weights, as `load_program` returns them.

    Weights are read on demand.

    Attributes:
        graphs: The graphs of each shape of micro-batch, by its sequence length.
        files: All files of the program's folder, by name.
        executor_bytes: The result of `profiler.executor_bytes`, if this process has counted it while planning the job.
    """

    graphs: Mapping[int, Graphs]
    files: Mapping[str, ProgramFile]
    executor_bytes: int | None = field(default=None, kw_only=True)

    def gradient_operations(self, bucket: int) -> int:
        return self.graphs[bucket].gradient.operations

    def frozen_share(self) -> float:
        buckets = self.manifest.buckets
        graph = self.graphs[buckets[len(buckets) // 2].length].gradient
        stages = split_graph(graph, self.manifest.encodings)
        return 1 - stages.rest.operations / graph.operations if stages else 0.0

    def largest_shard_bytes(self) -> int:
        """Return the size of the largest file of weights. Each is read into memory as a whole."""
        return max(map(_size, self._shards(TRAINABLE_PREFIX, FROZEN_PREFIX)), default=0)

    def extra_files(self) -> list[str]:
        """Return the names of the files that training does not read, such as a tokenizer's."""
        graphs = [name(bucket) for bucket in self.graphs for name in (gradient_file, evaluation_file)]
        shards = self._shards(TRAINABLE_PREFIX, FROZEN_PREFIX)
        return sorted(self.files.keys() - {MANIFEST_FILE, *graphs, *(shard.name for shard in shards)})

    def read_parameters(self) -> Vector:
        vector = np.empty(self.spec.parameters, np.float32)
        missing = self.unflatten(vector, "state/")
        for shard in self._shards(TRAINABLE_PREFIX):
            tensors = _load_tensors(shard)
            for name in sorted(missing.keys() & tensors.keys()):
                _copy_parameter(name, tensors[name], missing.pop(name))
            tensors.clear()  # or two files would be in memory at once
        if missing:
            raise HydraError(f"the program's weights lack {min(missing)!r}", remedy=_REMEDY)
        return vector

    def read_frozen(self) -> dict[str, Frozen]:
        """Return the model's frozen tensors by their input names, as read-only views of a temporary file."""
        return map_frozen(self.manifest.frozen, self.frozen_stream())

    def frozen_stream(self) -> Iterator[bytes]:
        """Yield the bytes of all frozen tensors in order, a file at a time. See `view_frozen`."""
        return (shard.read_bytes() for shard in self._shards(FROZEN_PREFIX))

    def collate(self, columns: Sequence[Column], rows: Sequence[Row]) -> Samples:
        """Stack rows of the job's dataset into a batch of arrays.

        Raises InvalidSamplesError if they do not fit the model.
        """
        return collate(self.manifest.feeds, self.manifest.max_length, columns, rows)

    def _shards(self, *prefixes: str) -> list[ProgramFile]:
        return [self.files[name] for name in sorted(self.files) if name.startswith(prefixes)]


def load_program(spec: EngineSpec, files: Iterable[ProgramFile]) -> Program:
    """Read an untrusted job's manifest and graphs, and check them against its spec, without allocating any tensor.

    A graph that another program of this process already holds is shared with it, and is not parsed or planned again.

    Args:
        spec: The job's spec.
        files: The contents of the folder `spec.program`, such as `folder.iterdir()`.

    Raises:
        HydraError: A file is missing or malformed, the parts disagree, or a graph exceeds MAX_OPERATIONS.
    """
    by_name = {file.name: file for file in files}
    try:
        manifest = ProgramManifest.from_json(_read(by_name, MANIFEST_FILE, MAX_MANIFEST_BYTES))
    except ValidationError as error:
        raise HydraError(f"invalid {MANIFEST_FILE}: {error}") from None
    size = sum(parameter.size for parameter in manifest.parameters)
    if size != spec.parameters:
        raise HydraError(f"the program trains {size:,} parameters", expected=f"{spec.parameters:,}")

    _check_frozen(spec, manifest, by_name)

    graphs = _read_graphs(manifest, by_name)
    for bucket in manifest.buckets:
        pair = graphs[bucket.length]
        _check_outputs(manifest, bucket, pair)
        input_types = _input_types(manifest, bucket)
        for graph in pair:
            _check_inputs(graph, input_types)
    return Program(spec, manifest, graphs, by_name)


def write_program(
    folder: Path,
    *,
    feeds: Sequence[Feed],
    buckets: Sequence[Bucket],
    graphs: Mapping[int, Graphs],
    trainable: Mapping[str, Array],
    frozen: Mapping[str, Frozen],
    encodings: Mapping[str, Encoding] | None = None,
    cache_weights: bool = True,
    targets_per_sample: float = 1.0,
    lengths: Sequence[int] = (),
) -> Counts:
    """Write a program into an existing folder. Equal arguments give identical files.

    Args:
        folder: Receives the files.
        feeds: The dataset columns that the graphs read.
        buckets: The shapes at which the graphs were traced.
        graphs: The graphs of each bucket, by its length.
        trainable: Float32 initial weights by input name ("state/<name>"), in the order of the flat vector.
        frozen: The other weights and the graphs' constants, by input name.
        encodings: The encoding of each frozen weight that should take fewer than 32 bits; see `weights.encode`.
        cache_weights: Whether executors keep frozen weights in quantized form, which takes memory and saves time.
        targets_per_sample: The constant that divides each sample's loss.
        lengths: The length of each sample in the dataset, or nothing.

    Returns:
        The counts that the job's spec must state.

    Raises:
        HydraError: An argument is outside the limits of a manifest.
    """
    manifest = describe_program(
        feeds=feeds,
        buckets=buckets,
        trainable=trainable,
        frozen=frozen,
        encodings=encodings,
        cache_weights=cache_weights,
        targets_per_sample=targets_per_sample,
        lengths=lengths,
    )
    (folder / MANIFEST_FILE).write_bytes(manifest.to_json())
    for bucket, pair in graphs.items():
        for name, document in _graph_files(bucket, pair).items():
            (folder / name).write_bytes(document)
    _write_trainable(folder, trainable)
    _write_frozen(folder, manifest.frozen, frozen)
    return Counts.of(manifest)


def describe_program(
    *,
    feeds: Sequence[Feed],
    buckets: Sequence[Bucket],
    trainable: Mapping[str, Array],
    frozen: Mapping[str, Frozen],
    encodings: Mapping[str, Encoding] | None = None,
    cache_weights: bool = True,
    targets_per_sample: float = 1.0,
    lengths: Sequence[int] = (),
) -> ProgramManifest:
    """Return the manifest that `write_program` writes for the same arguments. No weight is read."""
    parameters = [{"name": name.removeprefix("state/"), "shape": tensor.shape} for name, tensor in trainable.items()]
    entries = describe_frozen(frozen, encodings or {})
    fields: dict[str, object] = {"parameters": parameters, "feeds": feeds, "buckets": buckets}
    fields |= {"frozen": entries, "cache_weights": cache_weights, "targets_per_sample": targets_per_sample}
    fields["sample_buckets"] = list_sample_buckets(buckets, lengths)
    try:
        return ProgramManifest.from_dict(fields)
    except ValidationError as error:
        raise HydraError(f"invalid {MANIFEST_FILE}: {error}") from None


def as_loaded(bucket: int, pair: Graphs) -> Graphs:
    """Return the very graphs that `load_program` will return once a bucket's graphs are written.

    What is planned for them now therefore need not be planned again. Raises HydraError if they exceed a limit.
    """
    return Graphs(*itertools.starmap(_parse_graph, _graph_files(bucket, pair).items()))


def _graph_files(bucket: int, pair: Graphs) -> dict[str, bytes]:
    gradient = pair.gradient if "trace" in pair.gradient.outputs else with_trace(pair.gradient)
    return {gradient_file(bucket): gradient.to_bytes(), evaluation_file(bucket): pair.evaluation.to_bytes()}


def describe_frozen(tensors: Mapping[str, Frozen], encodings: Mapping[str, Encoding]) -> tuple[FrozenTensor, ...]:
    """Return the manifest's entry (name, type, shape and storage) for each of a model's frozen tensors.

    A tensor that `encodings` does not name is stored in 32 bits.
    """
    entries = []
    for name, tensor in tensors.items():
        dtype = DType.FLOAT if isinstance(tensor, CompactWeight) else DType(tensor.dtype.name)
        encoding = encodings.get(name, Encoding.FLOAT32)
        entries.append(FrozenTensor(name=name, dtype=dtype, shape=tensor.shape, encoding=encoding))
    return tuple(entries)


def frozen_stream_bytes(entries: Iterable[FrozenTensor]) -> int:
    """Return the total bytes that these frozen tensors take in a program's files, including the padding after each."""
    return sum(_aligned(entry.encoding.nbytes(entry.size)) for entry in entries)


def _write_frozen(folder: Path, entries: Sequence[FrozenTensor], tensors: Mapping[str, Frozen]) -> None:
    """Write the frozen tensors into files in an existing folder.

    Only one tensor at a time is converted to its encoding.
    """
    written = 0
    listed = with_progress(entries, len(entries), "converting the weights", "tensors")
    for part in itertools.chain.from_iterable(_frozen_parts(entry, tensors[entry.name]) for entry in listed):
        remaining = part
        while len(remaining):
            number, used = divmod(written, FROZEN_FILE_BYTES)
            piece, remaining = remaining[: FROZEN_FILE_BYTES - used], remaining[FROZEN_FILE_BYTES - used :]
            with (folder / f"{FROZEN_PREFIX}{number:05}.bin").open("ab" if used else "wb") as file:
                written += file.write(piece.data)


def _frozen_parts(entry: FrozenTensor, tensor: Frozen) -> Iterator[Array]:
    stored = stored_array(encode(tensor, entry.encoding))
    yield stored.reshape(-1).view(np.uint8)
    yield np.zeros(_aligned(stored.nbytes) - stored.nbytes, np.uint8)
    release(tensor)


def map_frozen(entries: Sequence[FrozenTensor], contents: Iterable[bytes]) -> dict[str, Frozen]:
    """Copy a program's frozen weights to a temporary file, and return them by name as read-only views of that file.

    The system can drop such pages whenever the machine's owner needs the memory, and read them again later. The file
    has no name, so it disappears with its last view, or with the process however that ends.

    Args:
        entries: The manifest's description of the tensors.
        contents: The contents of the program's `frozen-*.bin` files in order, `frozen_stream_bytes(entries)` bytes in
            all.

    Raises:
        HydraError: A weight in 8 or 4 bits has an invalid scale.
        OSError: The disk is full. This is not a HydraError, which a validator could take for a fault of the job.
    """
    if not entries:
        return {}
    folder = folder_on_disk() or tempfile.gettempdir()
    size = frozen_stream_bytes(entries)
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
    return view_frozen(entries, stream)


def view_frozen(entries: Sequence[FrozenTensor], stream: mmap.mmap) -> dict[str, Frozen]:
    """Return a program's frozen tensors by name, as views of a mapped file that holds their whole `stream` of bytes."""
    tensors = {}
    offset = 0
    for entry in entries:
        tensors[entry.name] = _frozen_view(stream, offset, entry)
        offset += frozen_stream_bytes([entry])
    return tensors


def _frozen_view(stream: mmap.mmap, offset: int, entry: FrozenTensor) -> Frozen:
    if entry.encoding is Encoding.FLOAT32:
        return np.frombuffer(stream, entry.dtype.value, entry.size, offset).reshape(entry.shape)
    weight = CompactWeight.of_buffer(entry.encoding, stream, entry.shape, offset)
    if not weight.has_valid_scales():
        raise HydraError(f"the program's tensor {entry.name!r} has a scale that is NaN or too large", remedy=_REMEDY)
    release(weight)  # the check has touched each of its pages
    return weight


def _aligned(size: int) -> int:
    return -(-size // FROZEN_ALIGNMENT) * FROZEN_ALIGNMENT


def _write_trainable(folder: Path, tensors: Mapping[str, Array]) -> None:
    """Write the tensors into files of about SHARD_BYTES."""
    shards: dict[int, dict[str, Array]] = {}
    offset = 0
    for name in sorted(tensors):
        shards.setdefault(offset // SHARD_BYTES, {})[name] = tensors[name]
        offset += tensors[name].nbytes
    for number, shard in enumerate(shards.values()):
        with (folder / f"{TRAINABLE_PREFIX}{number:05}.safetensors").open("wb") as file:
            file.writelines(serialization.buffers(shard, {}))


def _size(file: ProgramFile) -> int:
    if isinstance(file, Path):
        return file.stat().st_size
    return file.size


def _read(files: Mapping[str, ProgramFile], name: str, max_bytes: int) -> bytes:
    if name not in files:
        raise HydraError(f"the program has no {name}", remedy=_REMEDY)
    size = _size(files[name])
    if size > max_bytes:
        raise HydraError(f"the program's {name} has {size:,} bytes", expected=f"at most {max_bytes:,}")
    return files[name].read_bytes()


def _load_tensors(shard: ProgramFile) -> dict[str, Array]:
    try:
        tensors, _ = serialization.load(shard.read_bytes())
    except serialization.InvalidTensorsError as error:
        raise HydraError(f"the program's weights are malformed: {error}", remedy=_REMEDY) from error
    return tensors


def _copy_parameter(name: str, tensor: Array, target: Vector) -> None:
    if (tensor.dtype, tensor.shape) != (target.dtype, target.shape):
        found = f"{tensor.dtype}{list(tensor.shape)}"
        raise HydraError(f"the program's tensor {name!r} is {found}", expected=f"float32{list(target.shape)}")
    target[...] = tensor


def _check_frozen(spec: EngineSpec, manifest: ProgramManifest, files: Mapping[str, ProgramFile]) -> None:
    """Check the frozen tensors against the spec, from which machines decide whether a job fits before any download."""
    values = sum(tensor.size for tensor in manifest.frozen)
    if values > spec.frozen:
        raise HydraError(f"the program has {values:,} frozen values", expected=f"at most {spec.frozen:,}")
    described = frozen_stream_bytes(manifest.frozen)
    stored = sum(_size(file) for name, file in files.items() if name.startswith(FROZEN_PREFIX))
    if not described == stored <= spec.frozen_bytes:
        raise HydraError(
            f"the program's frozen tensors take {described:,} bytes, and their files {stored:,}",
            expected=f"equal sizes of at most {spec.frozen_bytes:,}",
            remedy=_REMEDY,
        )


def _read_graphs(manifest: ProgramManifest, files: Mapping[str, ProgramFile]) -> dict[int, Graphs]:
    graphs = {}
    # All graphs share one limit. With a limit for each, a sponsor could multiply it by the number of buckets.
    remaining = MAX_GRAPH_BYTES
    for bucket in manifest.buckets:
        pair = []
        for name in (gradient_file(bucket.length), evaluation_file(bucket.length)):
            document = _read(files, name, remaining)
            remaining -= len(document)
            pair.append(_parse_graph(name, document))
        graphs[bucket.length] = Graphs(*pair)
    return graphs


def _parse_graph(name: str, document: bytes) -> Graph:
    digest = blake3(document).digest()
    try:
        graph = _graphs_in_use[digest] = _graphs_in_use.get(digest) or Graph.from_bytes(document)
    except InvalidGraphError as error:
        raise HydraError(f"the program's {name} is invalid: {error}") from error
    check_operations(name, graph)
    return graph


def check_operations(name: str, graph: Graph) -> None:
    """Raise HydraError if the graph in a program's file `name` takes more operations than trainers accept."""
    if graph.operations > MAX_OPERATIONS:
        raise HydraError(
            f"the program's {name} takes {graph.operations:,} operations",
            expected=f"at most {MAX_OPERATIONS:,}",
            remedy="use a smaller model, shorter samples or a smaller micro-batch",
        )


def _input_types(manifest: ProgramManifest, bucket: Bucket) -> dict[str, TensorType]:
    """Return the inputs that a bucket's graphs may read."""
    rows = bucket.rows
    types: dict[str, TensorType] = {"weight": TensorType(DType.FLOAT, (rows,)), "key": TensorType(DType.INT, (rows,))}
    for feed in manifest.feeds:
        types[f"batch/{feed.name}"] = TensorType(DType(feed.dtype), (rows, *feed.sample_shape(bucket.length)))
    for parameter in manifest.parameters:
        types[f"state/{parameter.name}"] = TensorType(DType.FLOAT, parameter.shape)
    for tensor in manifest.frozen:
        if tensor.name in types:  # executors would have to agree on which of the two a graph reads
            raise HydraError(f"the program's input {tensor.name!r} is also a frozen tensor", remedy=_REMEDY)
        types[tensor.name] = tensor.type
    return types


def _check_inputs(graph: Graph, input_types: Mapping[str, TensorType]) -> None:
    for name, found in graph.inputs.items():
        if name not in input_types:
            raise HydraError(f"a graph reads {name!r}, but the program has no such feed or tensor", remedy=_REMEDY)
        _check_type(f"the input {name!r}", found, input_types[name])


def _check_outputs(manifest: ProgramManifest, bucket: Bucket, graphs: Graphs) -> None:
    expected = {f"gradient/{parameter.name}": parameter.shape for parameter in manifest.parameters}
    expected["loss"] = ()
    expected["trace"] = (TRACE_SIZE,)
    outputs = graphs.gradient.output_types
    if outputs.keys() != expected.keys():
        name = min(outputs.keys() ^ expected.keys())
        raise HydraError(f"a gradient graph and the manifest disagree about the output {name!r}")
    for name, shape in expected.items():
        _check_type(f"the output {name!r}", outputs[name], TensorType(DType.FLOAT, shape))

    scores = graphs.evaluation.output_types
    per_sample = all(score.shape == (bucket.rows,) for score in scores.values())
    if "loss" not in scores or not scores.keys() <= set(SCORES) or not per_sample:
        raise HydraError(
            "an evaluation graph has invalid outputs",
            expected="loss, and optionally correct and targets, with one value for each sample",
        )


def _check_type(what: str, found: TensorType, expected: TensorType) -> None:
    if found != expected:
        raise HydraError(f"{what} of the program is {found}", expected=str(expected), remedy=_REMEDY)

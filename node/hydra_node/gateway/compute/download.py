"""Prepare the files that a browser downloads before it computes: a job's model, and the self-test of its arithmetic.

Each is a `MemoryImage`, which is cut into parts that are named by their SHA-256 and served from memory. The browser's
side is static/engine.js.
"""

import gzip
import hashlib
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.program import Program
from hydra_node.compute.exact import self_test
from hydra_node.compute.exact.execution_trace import TRACE_SIZE
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.compute.exact.weights import Frozen
from hydra_node.gateway.compute.image import MemoryImage, MemoryRegion, Routine, Workspace, workspaces

MAX_MEMORY_BYTES = profiler.MAX_TAB_BYTES
_PART_BYTES = 1 << 22  # an interrupted download loses at most one part


class _Part(msgspec.Struct, frozen=True):
    """One HTTP response of a download. `name` is the SHA-256, in hexadecimal, of the `size` bytes that are sent."""

    name: str
    size: int
    is_gzip: bool


File = list[_Part]


class _StoredImage(msgspec.Struct):
    """A `MemoryImage` of `size` bytes.

    A browser writes each file to its address, and then runs the `setup` routines.
    """

    size: int
    files: list[tuple[int, File]]
    setup: list[Routine]


class _StoredCheck(msgspec.Struct):
    name: str
    image: _StoredImage
    routine: Routine
    outputs: dict[str, MemoryRegion]
    digests: Mapping[str, str]


class _Bucket(msgspec.Struct):
    routine: Routine
    inputs: dict[str, MemoryRegion]  # the tensors of a micro-batch that the routine reads


class _Job(msgspec.Struct):
    image: _StoredImage
    parameters: MemoryRegion
    result: MemoryRegion  # the gradient, the execution trace and the loss
    buckets: dict[int, _Bucket]


class _Contents(msgspec.Struct):
    workspaces: list[Workspace]
    checks: list[_StoredCheck]
    job: _Job


class SelfTestCase(NamedTuple):
    """A computation with a known result, which a browser must reproduce bit for bit before it gets any work.

    Attributes:
        name: What an error message calls the case.
        graph: The computation.
        inputs: The graph's inputs, by name.
        frozen: Those inputs that are stored like a model's frozen weights.
        digests: The `self_test.digest` that each output must have.
        cache_weights: Whether the frozen inputs are quantized once in advance, and not for each use.
    """

    name: str
    graph: Graph
    inputs: Mapping[str, Array]
    frozen: Mapping[str, Frozen]
    digests: Mapping[str, str]
    cache_weights: bool = True


class DownloadSummary(msgspec.Struct, frozen=True):
    """The size and the requirements of a job's model, which the page shows before its visitor agrees to download it.

    Attributes:
        contents: The parts of the JSON file that lists all other files.
        parameters: The number of trainable parameters.
        micro_batch: The fewest samples in an assignment. Each assignment uploads one gradient, whatever its size.
        download_bytes: The size of all files.
        memory_bytes: An estimate of the memory that the page needs to compute.
    """

    contents: File
    parameters: int
    micro_batch: int
    download_bytes: int
    memory_bytes: int


@dataclass(frozen=True)
class Download:
    """All that a browser must download in order to compute a job's gradients.

    Attributes:
        summary: The sizes, and where to find the list of files. It is the argument of `loadEngine` in static/engine.js.
        parts: The bytes of each piece of each file, by their SHA-256 in hexadecimal.
    """

    summary: DownloadSummary
    parts: dict[str, memoryview]


def prepare_download(program: Program, checks: Iterable[SelfTestCase] | None = None) -> Download:
    """Convert a job's frozen weights and gradient graphs into the files that browsers download. Blocking.

    Args:
        program: The job's traced model.
        checks: What a browser must reproduce before it gets work. The default is the self-test of every trainer.

    Raises:
        UnsupportedModelError: The model needs more memory than any browser tab has.
    """
    if checks is None:
        checks = [SelfTestCase(each.name, *each.decode(), each.digests) for each in self_test.vectors()]
    tab = profiler.plan_tab(program)
    store = _Store()
    contents = _Contents(
        workspaces=workspaces(),
        checks=[_store_check(store, check) for check in checks],
        job=_store_job(store, program, tab.cache_weights),
    )
    contents_file = store.add_file(memoryview(msgspec.json.encode(contents)), compress=True)
    summary = DownloadSummary(
        contents=contents_file,
        parameters=program.spec.parameters,
        micro_batch=min(bucket.rows for bucket in program.manifest.buckets),
        download_bytes=store.total_bytes,
        memory_bytes=tab.nbytes,
    )
    return Download(summary, store.parts)


class _Store:
    """Collects parts by name. `total_bytes` counts a part as often as a browser reads it."""

    def __init__(self) -> None:
        self.parts: dict[str, memoryview] = {}
        self.total_bytes = 0

    def add_file(self, data: memoryview, *, compress: bool) -> File:
        file = []
        for start in range(0, len(data), _PART_BYTES):
            piece = data[start : start + _PART_BYTES]
            if compress:
                piece = memoryview(gzip.compress(piece, compresslevel=6, mtime=0))
            name = hashlib.sha256(piece).hexdigest()
            self.parts[name] = piece
            self.total_bytes += len(piece)
            file.append(_Part(name, len(piece), compress))
        return file

    def add_image(self, image: MemoryImage) -> _StoredImage:
        # Weights hardly compress, whereas code and tables do.
        files = [(address, self.add_file(data, compress=False)) for address, data in image.large_weights]
        files += [(address, self.add_file(memoryview(data), compress=True)) for address, data in image.bundles]
        return _StoredImage(image.size, files, image.setup)


def _store_check(store: _Store, check: SelfTestCase) -> _StoredCheck:
    image = MemoryImage()
    outputs = {name: image.reserve(4 * view.size) for name, view in check.graph.outputs.items()}
    totals = {name: span.address for name, span in outputs.items()}
    inputs = {name: image.put(array) for name, array in check.inputs.items() if name not in check.frozen}
    (routine,) = image.add_graphs([check.graph], check.frozen, inputs, totals, cache_weights=check.cache_weights)
    return _StoredCheck(check.name, store.add_image(image), routine, outputs, check.digests)


def _store_job(store: _Store, program: Program, cache_weights: bool) -> _Job:
    image = MemoryImage()
    parameters = image.reserve(4 * program.spec.parameters)
    # The gradient, the trace and the loss are adjacent, in the order of a result message, so the page copies them at
    # once.
    result = image.reserve(parameters.size + 4 * (TRACE_SIZE + 1))
    trace = result.address + parameters.size
    totals = {"trace": trace, "loss": trace + 4 * TRACE_SIZE}
    inputs = {}
    offset = 0
    for parameter in program.manifest.parameters:
        inputs[f"state/{parameter.name}"] = parameters.address + offset
        totals[f"gradient/{parameter.name}"] = result.address + offset
        offset += 4 * parameter.size

    # All other inputs come with each micro-batch. The buckets share their memory.
    frozen = program.read_frozen()
    graphs = [pair.gradient for pair in program.graphs.values()]
    sizes = profiler.input_sizes(graphs)
    batch_names = [name for name in sizes if name not in inputs and name not in frozen]
    inputs |= {name: image.reserve(4 * sizes[name]).address for name in batch_names}

    routines = image.add_graphs(graphs, frozen, inputs, totals, cache_weights=cache_weights)
    buckets = {}
    for length, graph, routine in zip(program.graphs, graphs, routines, strict=True):
        shapes = {name: graph.inputs[name].shape for name in batch_names if name in graph.inputs}
        spans = {name: MemoryRegion(inputs[name], 4 * math.prod(shape)) for name, shape in shapes.items()}
        buckets[length] = _Bucket(routine, spans)
    return _Job(store.add_image(image), parameters, result, buckets)

"""What a browser downloads before it computes: the `image` of a job, and those of the self-test.

static/engine.js is the other side. Everything is cut into parts, which are served from memory.
"""

import gzip
import hashlib
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from hydra_node.compute.engine import tab_memory
from hydra_node.compute.engine.program import Program
from hydra_node.compute.exact import self_test
from hydra_node.compute.exact.execution_trace import TRACE_SIZE
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.compute.exact.weights import Frozen
from hydra_node.gateway.compute.image import MemoryImage, MemoryRegion, Routine, Workspace, workspaces

MAX_MEMORY_BYTES = tab_memory.MAX_BYTES
_PART_BYTES = 1 << 22  # an interrupted download loses at most one part


class _Part(msgspec.Struct, frozen=True):
    """One response. `name` is the SHA-256, in hexadecimal, of the `size` bytes that are sent."""

    name: str
    size: int
    is_gzip: bool


File = list[_Part]


class _StoredImage(msgspec.Struct):
    """An `MemoryImage` of `size` bytes: write each file to its address, and then run `setup`."""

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
    """A graph that a browser runs before any work, and the `self_test.digest` that each output must have."""

    name: str
    graph: Graph
    inputs: Mapping[str, Array]
    frozen: Mapping[str, Frozen]
    digests: Mapping[str, str]
    cache_weights: bool = True


class DownloadSummary(msgspec.Struct, frozen=True):
    """What the page shows before its user agrees to the download.

    Attributes:
        contents: The file that lists all others.
        parameters: The number of trainable parameters.
        micro_batch: The fewest rows of an assignment, each of which costs the same traffic.
        download_bytes: The size of all files.
        memory_bytes: An estimate of what the page needs to compute.
    """

    contents: File
    parameters: int
    micro_batch: int
    download_bytes: int
    memory_bytes: int


@dataclass(frozen=True)
class Download:
    """A program as browsers get it: the argument of `loadEngine`, and the bytes of each part by its name."""

    summary: DownloadSummary
    parts: dict[str, memoryview]


def prepare_download(program: Program, checks: Iterable[SelfTestCase] | None = None) -> Download:
    """Read a program's frozen weights, plan its gradient graphs, and cut it all into parts. Blocking.

    Args:
        program: The job's program.
        checks: What a browser must reproduce first. The default is the self-test of every trainer.

    Raises:
        UnsupportedModelError: No browser would have the memory.
    """
    if checks is None:
        checks = [SelfTestCase(each.name, *each.decode(), each.digests) for each in self_test.vectors()]
    tab = tab_memory.plan_tab(program)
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
    sizes = tab_memory.input_sizes(graphs)
    batch_names = [name for name in sizes if name not in inputs and name not in frozen]
    inputs |= {name: image.reserve(4 * sizes[name]).address for name in batch_names}

    routines = image.add_graphs(graphs, frozen, inputs, totals, cache_weights=cache_weights)
    buckets = {}
    for length, graph, routine in zip(program.graphs, graphs, routines, strict=True):
        shapes = {name: graph.inputs[name].shape for name in batch_names if name in graph.inputs}
        spans = {name: MemoryRegion(inputs[name], 4 * math.prod(shape)) for name, shape in shapes.items()}
        buckets[length] = _Bucket(routine, spans)
    return _Job(store.add_image(image), parameters, result, buckets)

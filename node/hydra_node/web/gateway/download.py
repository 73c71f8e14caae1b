"""What a browser downloads before it computes: a job's gradient graphs, its frozen weights and the self-test.

static/engine.js is the other side. Every file is a list of parts, which are served from memory.
"""

import gzip
import hashlib
from dataclasses import dataclass

import msgspec

from hydra_node.compute.engine.program import Program
from hydra_node.compute.exact import self_test
from hydra_node.compute.exact.graph import Graph, Operator
from hydra_node.compute.exact.weights import widen
from hydra_node.errors import UnsupportedModelError

MAX_MEMORY_BYTES = 3 << 30  # about the most that the page uses on any device
_PART_BYTES = 1 << 22  # an interrupted download loses at most one part
_PAGE_BYTES = 256 << 20  # the page itself, and results that await garbage collection
_NODE_BYTES = 1024  # of a parsed graph
_VECTOR_COPIES = 4  # the parameters and the gradient, each also as a message


class _Part(msgspec.Struct, frozen=True):
    """A piece of a file. `name` is its SHA-256 in hexadecimal, and `size` is in bytes."""

    name: str
    size: int


File = list[_Part]


class _Tensor(msgspec.Struct):
    dtype: str
    file: File


class _Contents(msgspec.Struct):
    parameters: list[tuple[str, int]]  # names and sizes, in the order of the flat vector
    graphs: dict[int, File]  # by bucket
    frozen: dict[str, _Tensor]
    vectors: File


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


def prepare_download(program: Program) -> Download:
    """Read a program's frozen weights and cut all its files into parts. Blocking.

    Raises:
        HydraError: The weights do not match the graphs.
    """
    parts: dict[str, memoryview] = {}
    sizes = []

    def add(data: memoryview) -> File:
        file = []
        for start in range(0, len(data), _PART_BYTES):
            piece = data[start : start + _PART_BYTES]
            name = hashlib.sha256(piece).hexdigest()
            parts[name] = piece
            file.append(_Part(name, len(piece)))
        sizes.append(len(data))
        return file

    def add_json(document: bytes) -> File:
        return add(memoryview(gzip.compress(document, compresslevel=6, mtime=0)))

    frozen = {}
    for name, weight in program.read_frozen().items():
        tensor = widen(weight)  # the page's interpreter reads only 32 bits
        frozen[name] = _Tensor(tensor.dtype.name, add(tensor.reshape(-1).data.cast("B")))
    contents = _Contents(
        parameters=[(parameter.name, parameter.size) for parameter in program.manifest.parameters],
        graphs={bucket: add_json(graphs.gradient.to_bytes()) for bucket, graphs in program.graphs.items()},
        frozen=frozen,
        vectors=add_json(msgspec.json.encode(self_test.vectors())),
    )
    contents_file = add_json(msgspec.json.encode(contents))
    summary = DownloadSummary(
        contents=contents_file,
        parameters=program.spec.parameters,
        micro_batch=min(bucket.rows for bucket in program.manifest.buckets),
        download_bytes=sum(sizes),
        memory_bytes=estimate_memory(program),
    )
    return Download(summary, parts)


def check_fits(program: Program) -> None:
    """Raise UnsupportedModelError if no browser would have the memory for a program."""
    needed = estimate_memory(program)
    if needed > MAX_MEMORY_BYTES:
        raise UnsupportedModelError(
            f"a browser would need about {needed:,} bytes of memory for the job",
            expected=f"at most {MAX_MEMORY_BYTES:,}",
            remedy="train it with stake-and-train, or create it with a smaller model or micro-batch",
        )


def estimate_memory(program: Program) -> int:
    """Return the bytes that a browser needs to run a program's largest gradient graph."""
    graphs = [each.gradient for each in program.graphs.values()]
    # A frozen matrix is also kept as int16, once for the forward pass and once for the backward pass.
    frozen = (4 + 2 + 2) * program.spec.frozen
    vectors = 4 * _VECTOR_COPIES * program.spec.parameters
    parsed = _NODE_BYTES * sum(len(graph.nodes) for graph in graphs)
    return _PAGE_BYTES + frozen + vectors + parsed + max(_peak_bytes(graph) for graph in graphs)


def _peak_bytes(graph: Graph) -> int:
    """Return the most bytes that a graph's results take at once, if each is freed after its last use."""
    needed = {view.node for view in graph.outputs.values()}
    sizes = [0 if node.operator is Operator.INPUT else 4 * node.size for node in graph.nodes]
    live = sum(sizes[index] for index in needed)
    peak = live
    for index in reversed(range(len(graph.nodes))):
        last_used = {index, *(view.node for view in graph.nodes[index].operands)} - needed
        needed |= last_used
        live += sum(sizes[source] for source in last_used)
        peak = max(peak, live)
        live -= sizes[index]
    return peak

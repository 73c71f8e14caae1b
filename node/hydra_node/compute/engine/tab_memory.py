"""How much memory a browser's tab needs for a job's gradients. Sponsors plan with it, and gateways announce it."""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from hydra_node.compute.engine.program import Program
from hydra_node.compute.exact.backends import memory_bytes
from hydra_node.compute.exact.graph import Graph
from hydra_node.compute.exact.weights import Encoding
from hydra_node.errors import UnsupportedModelError

PHONE_BYTES = 700_000_000
"""The memory target of a browser tab, about a third of a cheap phone's. A job gives up speed to meet it."""
MAX_BYTES = 3 << 30
"""The most memory that a browser tab may use on any device. WebAssembly has addresses of 32 bits."""

_PAGE_BYTES = 200_000_000  # the browser's process, the page and its threads
_MESSAGE_COPIES = 4  # of the parameters or the gradient, on their way or awaiting garbage collection


class TabPlan(NamedTuple):
    """Whether a tab also keeps the frozen weights in quantized form, and an estimate of all its memory in bytes."""

    cache_weights: bool
    nbytes: int


def plan_tab(program: Program) -> TabPlan:
    """Cache the weights only if that fits a phone. It changes no bit, so a browser need not do as trainers do.

    Raises:
        UnsupportedModelError: No browser would have the memory.
    """
    graphs = [pair.gradient for pair in program.graphs.values()]
    needed = tab_bytes(graphs, program.manifest.encodings, cache_weights=True)
    if needed <= PHONE_BYTES:
        return TabPlan(cache_weights=True, nbytes=needed)
    needed = tab_bytes(graphs, program.manifest.encodings, cache_weights=False)
    if needed > MAX_BYTES:
        raise UnsupportedModelError(
            f"a browser would need about {needed:,} bytes of memory for the job",
            expected=f"at most {MAX_BYTES:,}",
            remedy="train it without browsers, or create it with a smaller model or micro-batch",
        )
    return TabPlan(cache_weights=False, nbytes=needed)


def tab_bytes(graphs: Sequence[Graph], encodings: Mapping[str, Encoding], *, cache_weights: bool) -> int:
    """Estimate a tab's resident memory, given each bucket's gradient graph and each frozen input's encoding."""
    inputs = sum(encodings.get(name, Encoding.FLOAT32).nbytes(size) for name, size in input_sizes(graphs).items())
    result = 4 * sum(view.size for view in graphs[0].outputs.values())
    machine = memory_bytes(graphs, encodings, cache_weights=cache_weights)
    return _PAGE_BYTES + inputs + (1 + _MESSAGE_COPIES) * result + machine


def input_sizes(graphs: Sequence[Graph]) -> dict[str, int]:
    """Return the most elements that each input has in any of the graphs."""
    sizes: dict[str, int] = {}
    for graph in graphs:
        for name, (_, shape) in graph.inputs.items():
            sizes[name] = max(sizes.get(name, 0), math.prod(shape))
    return sizes

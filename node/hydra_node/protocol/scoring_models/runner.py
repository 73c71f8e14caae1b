"""Run a torch module in exact arithmetic, with the kernels that training uses."""

import threading
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from hydra_node.compute.exact import backends, execution, self_test, tracing
from hydra_node.compute.exact.graph import Array, Shape
from hydra_node.compute.pretrained import library_errors

Forward = Callable[[Any, tracing.Batch], Tensor]
"""Maps a module and a batch to a result that has one row for each sample."""


class Runner:
    """Runs a module with the same bits on every machine. Thread-safe.

    Each new shape of a batch is traced into a graph, which takes up to seconds, so callers should use few shapes.
    Batches run one at a time, each on as many threads as torch would use.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._lock = threading.Lock()
        self._traces: dict[tuple[Shape, ...], tracing.Traced] = {}
        self._executor: execution.Executor | None = None

    def run(self, forward: Forward, batch: Mapping[str, Array]) -> Array:
        """Return `forward(module, batch)` for float32 or int32 arrays. Every call must pass the same `forward`.

        Raises:
            UnsupportedModelError: The module cannot be traced for this batch.
            SelfTestError: This machine does not compute what the others do.
        """
        inputs = {f"batch/{name}": array for name, array in batch.items()}
        shapes = tuple(array.shape for array in batch.values())
        with self._lock:
            if self._executor is None:
                self._executor = self._create_executor()
            if shapes not in self._traces:
                self._traces[shapes] = self._trace(forward, batch)
            graph, constants = self._traces[shapes]
            return self._executor.run(graph, inputs | constants)["result"]

    def _create_executor(self) -> execution.Executor:
        self_test.check()
        trainable, frozen = tracing.state(self._module)
        return backends.executor(trainable | frozen, threads=torch.get_num_threads())

    def _trace(self, forward: Forward, batch: Mapping[str, Array]) -> tracing.Traced:
        def outputs(module: nn.Module, inputs: tracing.Batch) -> dict[str, Tensor]:
            return {"result": forward(module, inputs)}

        example = {name: torch.tensor(array) for name, array in batch.items()}
        with library_errors("run the model"):
            return tracing.trace_forward(self._module, outputs, example)

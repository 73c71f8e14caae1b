"""Exact training of any module in one process, with which the tests and a benchmark examine the arithmetic alone."""

from collections.abc import Sequence
from typing import Self

import numpy as np
import torch
from blake3 import blake3
from torch import nn

from hydra_node.compute.exact import devices, execution, self_test, tracing
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.compute.exact.weights import Frozen
from hydra_node.compute.fidelity.comparison import WeightedBatch, compare_with_torch
from hydra_node.compute.fidelity.layer_checks import check_frozen_statistics, refuse_gradient_hooks
from hydra_node.compute.optim.optimizers import Optimizer, canonicalize, unflatten
from hydra_node.compute.spec import AdamWSpec, SgdSpec
from hydra_node.errors import UnsupportedModelError

_RECHECKED_STEPS = frozenset(10**power for power in range(10))  # ever rarer, so that they cost a long run little


class ExactTrainer:
    """Trains a module so that its weights have the same bits on every machine and with any number of threads.

    Create it with `of`. The module's trainable parameters are updated in place, so it can be evaluated or saved as
    usual at any time. Its other tensors must not change.

    Attributes:
        parameters: All trainable weights as one float32 vector, of which the module's parameters are views.
        gradient: The gradient of the last step, in the same order.
        steps_done: The number of calls to `step`.
    """

    def __init__(
        self,
        module: nn.Module,
        loss: tracing.Loss,
        *,
        parameters: Array,
        frozen: dict[str, Frozen],
        executor: execution.Executor,
        optimizer: Optimizer,
        seed: int,
    ) -> None:
        self.parameters = parameters
        self.gradient = np.zeros_like(parameters)
        self.steps_done = 0
        self._module = module
        self._loss = loss
        self._frozen = frozen
        self._executor = executor
        self._optimizer = optimizer
        self._seed = seed
        self._shapes = {name: tuple(each.shape) for name, each in _trainable(module).items()}
        self._graphs: dict[object, Graph] = {}
        self._checked: set[int] = set()  # the IDs of graphs
        self._can_split = False

    @classmethod
    def of(
        cls,
        module: nn.Module,
        loss: tracing.Loss,
        optimizer: AdamWSpec | SgdSpec,
        *,
        steps: int,
        max_grad_norm: float = 0.0,
        seed: int = 0,
        device: str = "cpu",
        threads: int | None = None,
    ) -> Self:
        """Prepare to train a module.

        Args:
            module: A float32 model on the CPU. Create it inside `seeded` if its weights are random.
            loss: Maps the module and a batch to the loss of each sample, of shape (B,).
            optimizer: The algorithm, its learning rate and its schedule.
            steps: The length of the learning rate schedule, in steps.
            max_grad_norm: The limit on each gradient's L2 norm; 0 disables it.
            seed: Random seed for the dropout masks.
            device: "cpu" or "opencl:N". The module stays on the CPU in any case.
            threads: The CPU threads to use; by default as many as torch does.

        Raises:
            SelfTestError: This machine's arithmetic is wrong.
        """
        trainable = _trainable(module)
        refuse_gradient_hooks(module)
        threads = threads or torch.get_num_threads()
        _, frozen = tracing.state_arrays(module)
        executor = devices.tested_executor(frozen, device, threads)
        parameters = np.empty(sum(each.numel() for each in trainable.values()), np.float32)
        views = unflatten(parameters, {name: tuple(each.shape) for name, each in trainable.items()})
        for name, parameter in trainable.items():
            parameter.data = torch.from_numpy(views[name]).copy_(parameter.detach())
        update = Optimizer(optimizer, len(parameters), steps, max_grad_norm=max_grad_norm)
        return cls(module, loss, parameters=parameters, frozen=frozen, executor=executor, optimizer=update, seed=seed)

    def step(self, *batches: tracing.Batch) -> float:
        """Take one optimizer step on the mean loss of all samples, and return that loss.

        Each new combination of shapes is traced once, which takes from a fraction of a second to a few seconds, so pad
        sequences to a few lengths. Whatever else the module or the loss reads in Python is fixed at that time. Each
        trace is compared with plain torch when it is new, and again after 1, 10, 100, ... steps.

        Args:
            batches: One batch of named tensors, or several micro-batches whose gradients are accumulated.

        Raises:
            UnsupportedOperatorError: The model uses an operator that exact arithmetic lacks, or branches on a value.
            UnsupportedModelError: The loss has the wrong shape, or the step would not be torch's.
        """
        graphs = [self._graph(batch) for batch in batches]
        sizes = [graph.inputs["weight"].shape[0] for graph in graphs]
        keys = blake3(f"{self._seed} {self.steps_done}".encode()).digest(4 * sum(sizes))
        keys_of_batches = np.split(np.frombuffer(keys, np.int32), np.cumsum(sizes)[:-1])
        parts = [
            WeightedBatch(batch, np.full(len(key), 1 / sum(sizes), np.float32), key)
            for batch, key in zip(batches, keys_of_batches, strict=True)
        ]
        self._check_graphs(graphs, parts)
        if len(parts) > 1 and not self._can_split:
            self._check_splitting(graphs, parts)

        self.gradient.fill(0)
        totals = unflatten(self.gradient, self._shapes, "gradient/") | {"loss": np.zeros((), np.float32)}
        weights = unflatten(self.parameters, self._shapes, "state/")
        for graph, part in zip(graphs, parts, strict=True):
            self._executor.accumulate(graph, part.inputs() | weights, totals)
        self._optimizer.update(self.steps_done, self.parameters, self.gradient)
        self.steps_done += 1
        return float(totals["loss"])

    def digest(self) -> str:
        """Return the BLAKE3 hash of the trainable weights, in hexadecimal."""
        canonicalize(self.parameters)
        return self_test.digest(self.parameters)

    def _graph(self, batch: tracing.Batch) -> Graph:
        modes = tuple(layer.training for layer in self._module.modules())
        signature = (modes, *((name, tensor.shape, tensor.dtype) for name, tensor in batch.items()))
        if signature not in self._graphs:
            self._graphs[signature], constants = tracing.trace_gradient(self._module, self._loss, batch)
            self._frozen.update(constants)
        return self._graphs[signature]

    def _check_graphs(self, graphs: Sequence[Graph], parts: Sequence[WeightedBatch]) -> None:
        if self.steps_done in _RECHECKED_STEPS:
            self._checked -= set(map(id, graphs))  # the caller may have changed a Python value that they fix
        for graph, part in zip(graphs, parts, strict=True):
            if id(graph) not in self._checked:
                check_frozen_statistics(self._module, [graph])
                weights = unflatten(self.parameters, self._shapes, "state/")
                with compare_with_torch(self._module, self._loss, [graph]) as comparison:
                    comparison.check_graphs([graph], [part], weights, self._frozen)
                self._checked.add(id(graph))

    def _check_splitting(self, graphs: Sequence[Graph], parts: Sequence[WeightedBatch]) -> None:
        """Compare the largest micro-batch with its halves, because all samples at once may not fit in memory."""
        whole = max(parts, key=lambda part: len(part.keys))
        if len(whole.keys) == 1:
            # Join two samples. If no other has the shape of the first, a copy of it has to do.
            other = [part for graph, part in zip(graphs, parts, strict=True) if graph is graphs[0]][-1]
            tensors = {name: torch.cat([tensor, other.tensors[name]]) for name, tensor in whole.tensors.items()}
            whole = WeightedBatch(tensors, whole.weights.repeat(2), whole.keys.repeat(2))
        middle = len(whole.keys) // 2
        halves = [whole.take(slice(middle)), whole.take(slice(middle, None))]
        with compare_with_torch(self._module, self._loss, graphs) as comparison:
            difference = comparison.effect_of_splitting(whole, halves)
        if difference:
            raise UnsupportedModelError(
                f"a sample's loss depends on the other samples of its batch: {difference} when a batch is divided",
                remedy="pass all samples of a step as one batch",
            )
        self._can_split = True


def _trainable(module: nn.Module) -> dict[str, nn.Parameter]:
    return {name: each for name, each in module.named_parameters() if each.requires_grad and each.numel()}

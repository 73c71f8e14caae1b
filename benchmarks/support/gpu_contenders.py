"""The three ways in which `benchmarks.gpu` computes a step's gradient.

Creating a contender uses only the host. `load` and `step` also take the device's memory.
"""

import os
import resource
import sys
from typing import Protocol

import numpy as np
import torch
import transformers

from benchmarks.support import gpu_cases
from benchmarks.support.gpu_cases import Case
from hydra_node.compute.exact import backends
from hydra_node.compute.exact.execution import CPU


class Contender(Protocol):
    def load(self) -> None:
        """Create what lives on the device."""

    def step(self) -> None:
        """Add the gradients of all micro-batches to the totals, and wait until the device has finished."""

    def take_result(self) -> tuple[float, float]:
        """Return the step's mean loss and the largest magnitude in its gradient, and clear both."""

    def peak_bytes(self) -> int:
        """Return the most memory that it has held on the device. For the CPU, that is the whole process's."""


def create(name: str, case: Case, device: str, *, whole_graph: bool = False) -> Contender:
    """Return the contender "hydra", "peft" or "compiled" for a device such as "cuda:0"."""
    transformers.logging.set_verbosity_error()
    threads = (os.cpu_count() or 1) if device == CPU else 1
    torch.set_num_threads(threads)
    if name == "hydra":
        return Hydra(case, device, threads)
    return Compiled(case, device, whole_graph) if name == "compiled" else Peft(case, device)


class Hydra:
    """Hydra's executor, which gets the LoRA weights from the host in each step, and returns the totals to it."""

    def __init__(self, case: Case, device: str, threads: int) -> None:
        self._problem = gpu_cases.exact_problem(case, overlap=device != CPU)
        self._device = device
        self._threads = threads
        self._peak = 0

    def load(self) -> None:
        self._executor = backends.executor(self._problem.frozen, self._device, self._threads)

    def step(self) -> None:
        self._executor.accumulate_in_order(self._problem.runs)
        self._peak = max(self._peak, self._executor.device_bytes)

    def take_result(self) -> tuple[float, float]:
        loss, gradient = self._problem.totals["loss"], self._problem.gradient
        found = float(loss), float(np.abs(gradient).max())
        loss.fill(0)
        gradient.fill(0)
        return found

    def peak_bytes(self) -> int:
        return _peak_resident_bytes() if self._device == CPU else self._peak


class Peft:
    """transformers with PEFT in bfloat16, with its default attention. Batches and gradients stay on the device."""

    def __init__(self, case: Case, device: str) -> None:
        self._case = case
        self._device = torch.device(CPU if device == CPU else "cuda:0" if device.startswith("opencl") else device)
        self._losses = gpu_cases.losses
        gpu_cases.hollow_model(case)  # imports the model's code, which takes seconds

    def load(self) -> None:
        if self._device.type != CPU:
            torch.cuda.set_device(self._device)
        torch.manual_seed(0)
        self._model = gpu_cases.random_model(self._case, str(self._device))
        self._batches = [
            {name: tensor.to(self._device) for name, tensor in batch.items()}
            for batch in gpu_cases.micro_batches(self._case)
        ]
        self._loss = torch.zeros((), device=self._device)
        self._synchronize()

    def step(self) -> None:
        # One block for the whole step lets autocast keep the LoRA weights that it has converted.
        with torch.autocast(self._device.type, torch.bfloat16):
            for batch in self._batches:
                loss = self._losses(self._model, batch).mean() / len(self._batches)
                loss.backward()
                self._loss += loss.detach()
        self._synchronize()

    def take_result(self) -> tuple[float, float]:
        gradients = [each.grad.flatten() for each in self._model.parameters() if each.requires_grad]
        found = float(self._loss), float(torch.cat(gradients).abs().max())
        self._loss.zero_()
        self._model.zero_grad()
        self._synchronize()
        return found

    def peak_bytes(self) -> int:
        return _peak_resident_bytes() if self._device.type == CPU else torch.cuda.max_memory_allocated()

    def _synchronize(self) -> None:
        if self._device.type != CPU:
            torch.cuda.synchronize()


class Compiled(Peft):
    """The same under `torch.compile`: the `whole_graph` at once, or each layer and the loss by themselves."""

    def __init__(self, case: Case, device: str, whole_graph: bool) -> None:
        super().__init__(case, device)
        self._whole_graph = whole_graph

    def load(self) -> None:
        super().load()
        if self._whole_graph:
            self._losses = torch.compile(gpu_cases.losses, dynamic=False)
            return
        (layers,) = (each for name, each in self._model.named_modules() if name.endswith(".layers"))
        for layer in layers:
            layer.compile(dynamic=False)
        score = torch.compile(gpu_cases.score, dynamic=False)
        self._losses = lambda model, batch: score(gpu_cases.forward(model, batch), batch)


def _peak_resident_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)

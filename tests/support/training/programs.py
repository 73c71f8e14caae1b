"""Tiny traced programs, with their specs and samples. Each model is traced once per process."""

import functools
import itertools
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.manifest import Bucket
from hydra_node.compute.engine.model import FlatModel, first_gradient
from hydra_node.compute.engine.program import Graphs, Program, load_program, write_program
from hydra_node.compute.exact import seeding, tracing
from hydra_node.compute.inputs import open_samples
from hydra_node.compute.spec import TrainingSpec
from tests.support.training.digits import HIDDEN, digits_spec

Loss = Callable[[nn.Module, Mapping[str, Tensor]], Mapping[str, Tensor]]


class MemoryFile(NamedTuple):
    """A file of a program's folder."""

    name: str
    data: bytes

    @property
    def size(self) -> int:
        return len(self.data)

    def read_bytes(self) -> bytes:
        return self.data


def classify(module: nn.Module, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the loss and the hits of a module that maps the feed `X` to logits for the feed `y`."""
    logits = module(batch["X"])
    loss = functional.cross_entropy(logits, batch["y"], reduction="none")
    return {"loss": loss, "correct": (logits.argmax(1) == batch["y"]).float()}


def classifier_feeds(shape: tuple[int, ...], classes: int) -> list[Feed]:
    """Return the feeds of `classify`, which are also the default columns of a campaign's dataset."""
    return [Feed(name="X", dtype="float32", shape=shape), Feed(name="y", dtype="int32", minimum=0, maximum=classes - 1)]


def trace_program(
    module: nn.Module,
    feeds: Sequence[Feed],
    loss: Loss = classify,
    *,
    micro_batch: int = 16,
    buckets: Sequence[int] = (0,),
    **fields: Any,
) -> Program:
    """Trace any module. The spec is `digits_spec(**fields)`, with the module's counts."""
    graphs, constants = {}, {}
    for bucket in buckets:
        batch = {}
        for feed in feeds:
            dtype = torch.float32 if feed.dtype == "float32" else torch.int64
            batch[feed.name] = torch.zeros((micro_batch, *feed.sample_shape(bucket)), dtype=dtype)
        gradient = tracing.trace_gradient(module.train(), loss, batch)
        evaluation = tracing.trace_forward(module.eval(), loss, batch)
        graphs[bucket] = Graphs(gradient.graph, evaluation.graph)
        constants |= gradient.constants | evaluation.constants
    trainable, frozen = tracing.state_arrays(module)
    with tempfile.TemporaryDirectory() as folder:
        counts = write_program(
            Path(folder),
            feeds=feeds,
            buckets=[Bucket.of(length, micro_batch) for length in buckets],
            graphs=graphs,
            trainable=trainable,
            frozen=frozen | constants,
        )
        files = [MemoryFile(path.name, path.read_bytes()) for path in Path(folder).iterdir()]
    return load_program(digits_spec(**fields | counts._asdict()), files)


def with_spec(program: Program, /, **fields: Any) -> Program:
    """Return the same program with other values in its spec, which are validated."""
    return replace(program, spec=TrainingSpec.from_dict(program.spec.to_dict() | fields))


def mlp(sizes: Sequence[int], dropout: float = 0.0, scale: float = 1.0) -> nn.Module:
    """Return a perceptron with the same weights everywhere. It flattens its input and multiplies it by `scale`."""
    layers: list[nn.Module] = [_Scale(scale), nn.Flatten()]
    with seeding.seeded(0):
        for inputs, outputs in itertools.pairwise(sizes[:-1]):
            layers += [nn.Linear(inputs, outputs), nn.ReLU(), nn.Dropout(dropout)]
        layers.append(nn.Linear(sizes[-2], sizes[-1]))
    return nn.Sequential(*layers)


def mlp_program(
    shape: tuple[int, ...],
    hidden: tuple[int, ...],
    classes: int,
    *,
    dropout: float = 0.0,
    scale: float = 1.0,
    micro_batch: int = 16,
    **fields: Any,
) -> Program:
    """Return a perceptron that classifies float32 `X` of `shape` as int32 `y`. `fields` apply to its spec."""
    return with_spec(_mlp_program(shape, hidden, classes, dropout, scale=scale, micro_batch=micro_batch), **fields)


def digits_program(dataset: str = "bafy", *, hidden: tuple[int, ...] = HIDDEN, **options: Any) -> Program:
    """Return `mlp_program` for `digits.digits_samples`, or for a campaign's dataset of them."""
    return mlp_program((8, 8), hidden, 10, scale=1 / 16, dataset=dataset, **options)


def with_first_gradient(program: Program, train: SampleSource) -> Program:
    """Complete the spec, for code that checks the first gradient on the training split `train`."""
    return with_spec(program, first_gradient=first_gradient(FlatModel.of(program), train))


def write_folder(program: Program, folder: Path) -> Path:
    """Write a program's files into `folder`, which is created, and return it."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, file in program.files.items():
        (folder / name).write_bytes(file.read_bytes())
    return folder


def spec_of(program: Program) -> TrainingSpec:
    """Return the complete spec with which a program was loaded."""
    assert isinstance(program.spec, TrainingSpec)
    return program.spec


def publish(ipfs: Any, program: Program) -> Program:
    """Add a program to the store that holds its dataset. The result's spec is ready for opening a job."""
    with tempfile.TemporaryDirectory() as folder:
        cid = ipfs.add(write_folder(program, Path(folder)))
    train, _ = open_samples(ipfs, program).split(program.spec)
    return with_first_gradient(with_spec(program, program=str(cid)), train)


@functools.cache
def _mlp_program(
    shape: tuple[int, ...], hidden: tuple[int, ...], classes: int, dropout: float, *, scale: float, micro_batch: int
) -> Program:
    module = mlp([torch.Size(shape).numel(), *hidden, classes], dropout, scale)
    return trace_program(module, classifier_feeds(shape, classes), micro_batch=micro_batch)


class _Scale(nn.Module):
    def __init__(self, factor: float) -> None:
        super().__init__()
        self.factor = factor

    def forward(self, values: Tensor) -> Tensor:
        return values * self.factor

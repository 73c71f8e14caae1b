"""The execution trace depends on every sample, is the same everywhere, and changes no other result."""

import numpy as np
import pytest
import torch
from torch import nn

from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import load_program
from hydra_node.compute.exact import seeding, tracing
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.execution_trace import TRACE_SIZE, with_trace
from hydra_node.compute.exact.symbolic import to_array
from hydra_node.errors import HydraError
from tests.support.exact.comparison import run_everywhere
from tests.support.training.digits import digits_samples
from tests.support.training.programs import MemoryFile, classify, digits_program, mlp

SAMPLES = 4


class NewAdapter(nn.Module):
    """A frozen layer with a LoRA adapter as it is initialized, when it passes zeros back to its first matrix."""

    def __init__(self):
        super().__init__()
        self.base = nn.Linear(8, 3).requires_grad_(False)
        self.down = nn.Linear(8, 2, bias=False)
        self.up = nn.Linear(2, 3, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, values):
        return self.base(values) + self.up(self.down(values))


MODELS = {
    "perceptron": (lambda: mlp([8, 16, 3], dropout=0.2), (8,)),
    "convolution": (lambda: nn.Sequential(nn.Conv2d(1, 4, 3), nn.Tanh(), nn.Flatten(), nn.Linear(36, 3)), (1, 5, 5)),
    "embedding": (lambda: nn.Sequential(nn.Embedding(50, 4), nn.Flatten(), nn.Linear(24, 3)), (6,)),
    "adapter": (NewAdapter, (8,)),
}


def traced(name):
    """Return a model's graph without the trace, and inputs for it."""
    build, shape = MODELS[name]
    with seeding.seeded(0):
        module = build()
        values = torch.randint(50, (SAMPLES, *shape)) if name == "embedding" else torch.randn(SAMPLES, *shape)
    batch = {"X": values, "y": torch.arange(SAMPLES) % 3}
    graph, constants = tracing.trace_gradient(module, classify, batch)
    trainable, frozen = tracing.state_arrays(module)
    inputs = {f"batch/{feed}": to_array(tensor) for feed, tensor in batch.items()}
    inputs |= {"weight": np.ones(SAMPLES, np.float32), "key": np.arange(SAMPLES, dtype=np.int32)}
    return graph, inputs | trainable | frozen | constants


@pytest.mark.parametrize("name", MODELS)
def test_the_trace_is_the_same_everywhere_and_changes_no_other_output(name):
    plain, inputs = traced(name)
    graph = with_trace(plain)
    outputs = run_everywhere(graph, inputs)
    assert executor({}, threads=3).run(graph, inputs)["trace"].tobytes() == outputs["trace"].tobytes()
    for output, expected in executor({}).run(plain, inputs).items():
        assert outputs[output].tobytes() == expected.tobytes()


@pytest.mark.parametrize("name", MODELS)
def test_every_sample_changes_more_of_the_trace_than_the_loss(name):
    plain, inputs = traced(name)
    graph = with_trace(plain)
    trace = executor({}).run(graph, inputs)["trace"]
    for sample in range(SAMPLES):
        values = inputs["batch/X"].copy()
        values[sample] = values[sample - 1]
        outputs = executor({}).run(graph, inputs | {"batch/X": values})
        changed = outputs["trace"][outputs["trace"] != trace]
        assert (changed != outputs["loss"]).any()


def test_samples_whose_gradients_cancel_still_leave_a_trace():
    module = nn.Linear(3, 1)
    batch = {"x": torch.ones(2, 3), "sign": torch.tensor([1.0, -1.0])}
    graph, _ = tracing.trace_gradient(module, lambda model, rows: model(rows["x"]).tanh()[:, 0] * rows["sign"], batch)
    inputs = {f"batch/{feed}": to_array(tensor) for feed, tensor in batch.items()}
    inputs["weight"] = np.ones(2, np.float32)
    outputs = run_everywhere(with_trace(graph), inputs | tracing.state_arrays(module)[0])
    assert outputs.pop("trace")[-1] > 0
    assert not any(output.any() for output in outputs.values())


def test_a_trace_that_is_not_a_number_has_the_same_bits_everywhere():
    model = FlatModel.of(digits_program())
    canonical = np.full(TRACE_SIZE, np.nan, np.float32)
    model.parameters[:] = -np.nan
    trace = model.gradient(digits_samples(0, 8).read_all()).trace
    assert np.isnan(trace).any()
    assert set(trace[np.isnan(trace)].view(np.int32)) == set(canonical.view(np.int32))


def test_a_program_without_a_trace_is_refused():
    program = digits_program()
    graph = program.graphs[0].gradient
    outputs = {name: view for name, view in graph.outputs.items() if name != "trace"}
    files = {
        **program.files,
        "gradient-0.json": MemoryFile("gradient-0.json", graph.checked(graph.nodes, outputs).to_bytes()),
    }
    with pytest.raises(HydraError, match="'trace'"):
        load_program(program.spec, list(files.values()))

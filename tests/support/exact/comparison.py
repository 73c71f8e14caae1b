"""Compare graphs with torch in float64, and the fused executor with the reference."""

import copy

import numpy as np
import torch

from hydra_node.compute.exact import tracing
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.execution import REFERENCE
from hydra_node.compute.exact.symbolic import to_array


def run_everywhere(graph, inputs, frozen=None):
    """Return a graph's outputs, after asserting that both implementations give the same bits."""
    expected = executor(frozen or {}, REFERENCE).run(graph, inputs)
    for name, output in executor(frozen or {}).run(graph, inputs).items():
        np.testing.assert_array_equal(output.view(np.int32), expected[name].view(np.int32), err_msg=name)
    return expected


def exact_gradient(module, loss, batch, run=run_everywhere):
    """Return the sum of the losses, and its gradient as one vector."""
    graph, constants = tracing.trace_gradient(module, loss, batch)
    trainable, frozen = tracing.state_arrays(module)
    samples = len(next(iter(batch.values())))
    inputs = {f"batch/{name}": to_array(tensor) for name, tensor in batch.items()}
    inputs |= {"weight": np.ones(samples, np.float32), "key": np.arange(samples, dtype=np.int32)}
    outputs = run(graph, inputs | trainable, frozen | constants)
    return float(outputs.pop("loss")), np.concatenate([gradient.ravel() for gradient in outputs.values()])


def torch_gradient(module, loss, batch, dtype=torch.float64):
    """Like `exact_gradient`, computed by torch."""
    module = copy.deepcopy(module).to(dtype)
    batch = {name: tensor.to(dtype) if tensor.is_floating_point() else tensor for name, tensor in batch.items()}
    total = loss(module, batch).sum()
    trainable = [each for each in module.parameters() if each.requires_grad]
    gradients = torch.autograd.grad(total, trainable, materialize_grads=True)
    return total.item(), torch.cat([gradient.flatten() for gradient in gradients]).numpy()


def distance(vector, truth):
    """Return the error relative to the length of `truth`."""
    return np.linalg.norm(vector - truth) / np.linalg.norm(truth)

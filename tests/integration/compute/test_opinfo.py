"""Each of PyTorch's own operator samples gives torch's values and gradients, or a refusal. Nothing else may happen."""

import random
import re
import subprocess
import sys
from collections import Counter
from itertools import islice

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from hydra_node.compute.exact import backends, tracing
from hydra_node.compute.exact.graph import Operator
from hydra_node.compute.fidelity.eager import UnroundedExecutor
from hydra_node.errors import HydraError
from tests.support.paths import ROOT
from tests.support.seeds import SEED

SAMPLES_PER_OPERATOR = 16
MAX_ELEMENTS = 20_000
TOLERANCE = 2e-4
# Undefined values, CUDA kernels, and casts that a graph ignores because all its floats are float32.
EXCLUDED = re.compile(r"empty|resize_|jiterator|^half|^bfloat16")


class Call(nn.Module):
    """An operator on one sample, whose tensors are the module's parameters."""

    def __init__(self, operator, sample, dtype):
        super().__init__()
        self.operator = operator
        self.tensors = nn.ParameterList()

        def adopt(tensor):
            values = tensor.detach().to(dtype if tensor.is_floating_point() else tensor.dtype)
            self.tensors.append(nn.Parameter(values.clone(memory_format=torch.contiguous_format), tensor.requires_grad))
            return self.tensors[-1]

        self.args, self.kwargs = tree_map_only(Tensor, adopt, ((sample.input, *sample.args), sample.kwargs))

    @torch.enable_grad()
    def forward(self, _batch=None):
        outputs = [each for each in tensors_in(self.operator(*self.args, **self.kwargs)) if each.numel()]
        # Unequal weights expose a gradient whose elements are in the wrong order.
        total = sum(
            (each.flatten() * (torch.arange(each.numel()) % 13 - 5.5)).sum() for each in differentiable(outputs)
        )
        inputs = [each for each in differentiable(self.tensors) if each.numel()]
        if isinstance(total, Tensor) and inputs:
            outputs += tensors_in(torch.autograd.grad(total, inputs, allow_unused=True))
        return {f"result {place}": each.detach() for place, each in enumerate(outputs)}


def tensors_in(tree):
    return [each for each in tree_leaves(tree) if isinstance(each, Tensor)]


def differentiable(tensors):
    return [each for each in tensors if each.requires_grad]


def choose_samples(info):
    def is_small_and_dense(sample):
        tensors = tensors_in([sample.input, sample.args, sample.kwargs])
        return all(each.layout is torch.strided and each.numel() <= MAX_ELEMENTS for each in tensors)

    offered = islice(info.sample_inputs("cpu", torch.float32, requires_grad=info.supports_autograd), 200)
    samples = list(filter(is_small_and_dense, offered))
    return random.Random(SEED).sample(samples, min(len(samples), SAMPLES_PER_OPERATOR))


def judge(info, sample):
    """Return what became of a sample. A wrong result raises."""
    try:
        # In float32, torch's own error exceeds the tolerance on some samples.
        expected = Call(info.op, sample, torch.float64)()
    except RuntimeError, TypeError:
        return "fails in torch"
    call = Call(info.op, sample, torch.float32)
    try:
        graph, constants = tracing.trace_forward(call, Call.forward, {"unused": torch.zeros(1)})
    except HydraError:
        return "refused"
    if "key" in graph.inputs:
        return "random"
    trainable, frozen = tracing.state_arrays(call)
    executor = backends.executor(frozen | constants)
    if any(node.operator is Operator.MATMUL for node in graph.nodes):
        # A tolerance that allowed for 12-bit operands would hide a wrong lowering.
        executor = UnroundedExecutor(frozen | constants, "cpu")
    assert_close(executor.run(graph, trainable), expected)
    return "right"


def assert_close(found, expected):
    assert found.keys() == expected.keys()
    for name, tensor in expected.items():
        truth = tensor.float().numpy()
        scale = np.abs(truth[np.isfinite(truth)]).max(initial=0.1)
        assert found[name].shape == truth.shape
        np.testing.assert_allclose(found[name], truth, rtol=0, atol=TOLERANCE * scale, err_msg=name)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_every_sample_is_right_or_refused():
    # Importing the samples changes the settings of torch and Hypothesis for the whole process.
    subprocess.run([sys.executable, "-W", "ignore", "-m", __name__], cwd=ROOT, check=True)


def main():
    from torch.testing._internal.common_methods_invocations import op_db

    outcomes = Counter()
    failures = []
    for info in op_db:
        if torch.float32 not in info.supported_dtypes("cpu") or EXCLUDED.search(info.name):
            continue
        for sample in choose_samples(info):
            try:
                outcomes[judge(info, sample)] += 1
            except Exception as error:  # noqa: BLE001  # report all operators at once
                failures.append(f"{info.full_name}: {error!r:.400} on {sample.summary()}")
    print(outcomes)
    assert not failures, "\n".join(failures)
    assert outcomes["right"] > 2000, "refusing everything would pass too"


if __name__ == "__main__":
    main()

"""A machine finds out that it computes wrongly before anything depends on it."""

import pytest
import torch

from hydra_node.compute.exact import reference, self_test
from hydra_node.compute.exact.execution import REFERENCE
from hydra_node.compute.exact.fused import machine
from hydra_node.compute.exact.graph import Graph, Operator


@pytest.fixture(autouse=True)
def forget_results():
    self_test.check.cache_clear()
    yield
    self_test.check.cache_clear()


@pytest.mark.parametrize("device", ["cpu", REFERENCE])
def test_both_implementations_reproduce_the_committed_vectors(device):
    assert self_test.choose_device(device) == device


def test_the_vectors_use_every_operator():
    graphs = [Graph.from_bytes(bytes(vector.graph)) for vector in self_test.vectors()]
    assert {node.operator for graph in graphs for node in graph.nodes} == set(Operator)


@pytest.mark.parametrize(
    ("operator", "fault"),
    [
        (Operator.EXP, torch.exp),
        (Operator.DIVIDE, lambda left, right: left * (1 / right) if left.is_floating_point() else left),
        (Operator.MULTIPLY, lambda left, right: torch.where((left * right).abs() < 1e-38, 0, left * right)),
        (Operator.SUM, lambda values: values.sum(-1, dtype=values.dtype)),
        (Operator.MATMUL, lambda left, right: left @ right.mT),
    ],
)
def test_a_faulty_device_is_replaced_by_the_cpu(monkeypatch, caplog, operator, fault):
    monkeypatch.setitem(reference._FUNCTIONS, operator, fault)
    assert self_test.choose_device(REFERENCE) == "cpu"
    assert "fails the arithmetic self-test" in caplog.text


def test_a_missing_gpu_is_replaced_by_the_cpu(caplog):
    assert self_test.choose_device("cuda:99") == "cpu"
    assert "cuda:99 cannot be used" in caplog.text


def test_a_faulty_cpu_declines(monkeypatch):
    monkeypatch.setattr(machine, "run", lambda *_: None)
    with pytest.raises(self_test.SelfTestError, match="do not stake"):
        self_test.choose_device("cpu")

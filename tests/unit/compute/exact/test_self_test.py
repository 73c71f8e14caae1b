"""A machine finds out that it computes wrongly before anything depends on it."""

import pytest
import torch

from hydra_node.compute.exact import devices, reference, self_test
from hydra_node.compute.exact.execution import REFERENCE
from hydra_node.compute.exact.fused import machine
from hydra_node.compute.exact.graph import Graph, Operator
from hydra_node.compute.exact.weights import Encoding


@pytest.fixture(autouse=True)
def forget_results():
    self_test.check.cache_clear()
    yield
    self_test.check.cache_clear()


@pytest.mark.parametrize("device", ["cpu", REFERENCE])
def test_both_implementations_reproduce_the_committed_vectors(device):
    self_test.check(device)


def test_the_vectors_use_every_operator_and_encoding():
    graphs = [Graph.from_bytes(bytes(vector.graph)) for vector in self_test.vectors()]
    assert {node.operator for graph in graphs for node in graph.nodes} == set(Operator)
    encodings = {encoding for vector in self_test.vectors() for encoding in vector.encodings.values()}
    assert encodings == set(Encoding) - {Encoding.FLOAT32}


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
def test_a_fault_is_noticed(monkeypatch, operator, fault):
    monkeypatch.setitem(reference._FUNCTIONS, operator, fault)
    with pytest.raises(self_test.SelfTestError, match="fails the arithmetic self-test"):
        self_test.check(REFERENCE)


def test_a_faulty_cpu_declines(monkeypatch):
    monkeypatch.setattr(machine, "run", lambda *_: None)
    with pytest.raises(self_test.SelfTestError, match="do not stake"):
        devices.tested_executor({})

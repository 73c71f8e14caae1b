"""When a sponsor is warned that nobody would serve its escrow, and which remedy it is given."""

from dataclasses import replace

import pytest

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.devnet.workers import MAX_TRAINERS, STAKE
from hydra_node.escrow.availability import NO_TRAINERS, TrainerDemand, WorkerSupply, describe_shortages

JOB = TrainerDemand(trainers=2, stake=100 * HYDRA_TOKEN.unit)
EMPTY = WorkerSupply(validators=frozenset(), trainers=frozenset())
DEVNET = WorkerSupply(validators=frozenset("v"), trainers=frozenset("abc"), devnet_trainers=3)


@pytest.mark.parametrize(
    ("demand", "supply", "expected"),
    [
        (JOB, DEVNET, []),
        (JOB, EMPTY, ["no validator", "but found"]),
        (NO_TRAINERS, EMPTY, ["no validator"]),
        (JOB, replace(DEVNET, stopped=frozenset("a")), []),
        (JOB, replace(DEVNET, stopped=frozenset("ab")), ["but found"]),
        (JOB, replace(DEVNET, validators=frozenset("vw"), stopped=frozenset("v")), ["is not running"]),
        (replace(JOB, named=["a", "b", "x"]), DEVNET, []),
        (replace(JOB, named=["a", "x"]), DEVNET, ["but found"]),
    ],
)
def test_only_those_who_can_serve_are_counted(demand: TrainerDemand, supply: WorkerSupply, expected: list[str]) -> None:
    lines = describe_shortages(demand, supply, HYDRA_TOKEN)
    assert all(words in line for words, line in zip(expected, lines, strict=True))


@pytest.mark.parametrize(
    ("demand", "supply", "remedy"),
    [
        (NO_TRAINERS, EMPTY, "hydra-validator run --help"),
        (NO_TRAINERS, replace(DEVNET, stopped=frozenset("v")), "devnet up --trainers 3"),
        (JOB, replace(EMPTY, devnet_trainers=0), "devnet up --trainers 2"),
        (replace(JOB, trainers=4), DEVNET, "devnet up --trainers 4"),
        (replace(JOB, trainers=4), replace(DEVNET, devnet_trainers=None), '--stake "100 HYDRA"'),
        (replace(JOB, trainers=MAX_TRAINERS + 1), DEVNET, '--stake "100 HYDRA"'),
        (replace(JOB, named=["x", "y"]), DEVNET, '--stake "100 HYDRA"'),
        (replace(JOB, stake=STAKE + 1), replace(DEVNET, trainers=frozenset()), "lower --min-stake or --reward"),
    ],
)
def test_the_remedy_fits_the_network(demand: TrainerDemand, supply: WorkerSupply, remedy: str) -> None:
    lines = describe_shortages(demand, supply, HYDRA_TOKEN)
    assert lines and all(line.endswith(remedy) for line in lines)

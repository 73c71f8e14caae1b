"""A training job's life cycle from the command line, on a devnet with one validator of 400 HYDRA."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from examples.demo.cluster import with_defaults, with_keys
from hydra_node.chain.bindings.structs import Seating
from hydra_node.chain.contracts.actions import stake
from hydra_node.chain.enums import Role
from hydra_node.p2p.identity import Identity
from hydra_node.protocol.jobs import registration
from tests.support.chain.committee import make_move
from tests.support.commands import Command, client_of, run_in, started, stored_digits, until

HYDRA = 10**18
VALIDATOR = ("run", "--wallet", "vera", "--stake", "400 HYDRA")
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def create(home: Path) -> tuple[str, ...]:
    """The arguments that create a short job with the default reward, fee and window."""
    for name in ("vera", "tom"):
        assert run_in(home, "wallet", "new", name).returncode == 0
    for name in ("me", "vera", "tom"):
        assert run_in(home, "devnet", "fund", name, "--amount", "9000 HYDRA").returncode == 0
    dataset = stored_digits(home / "nodes" / "me", scale=16)
    terms = with_keys(home, ["--steps=4", "--min-trainers=1"], rate="0.1 HYDRA")
    return "job", "create", "--model=cnn", f"--data={dataset}", *terms


@pytest.fixture
def validator(home: Path, create: tuple[str, ...]) -> Iterator[None]:
    client = client_of(home, "vera")
    if not client.stakes.stake_of(Role.VALIDATOR, client.address):
        stake(client, Role.VALIDATOR, 400 * HYDRA)
    with started(home, *VALIDATOR, module="hydra_validator"):
        yield


def test_job_settles_if_the_validator_starts_last(home: Path, hydra: Command, create: tuple[str, ...]) -> None:
    training = ("stake-and-train", "--wallet", "tom", "--stake", "100 HYDRA")
    with started(home, *create) as sponsor, started(home, *training) as trainer:
        plan = until(sponsor.stdout, "plan")[-1]
        number = until(sponsor.stdout, "waiting_for_committee")[-1]["job"]
        with started(home, *VALIDATOR, module="hydra_validator"):
            refund = until(sponsor.stdout, "refunded")[-1]["amount_wei"]
            until(sponsor.stdout, "model_pinned")
            assert trainer.wait(60) == 0
            shown = json.loads(hydra("job", "show", str(number), "--json").stdout)
    assert 2010 * HYDRA - refund == plan["cost_wei"]
    assert shown["state"] == "settled" and shown["pay"][0]["samples"] == 4 * plan["spec"]["global_batch"]
    assert (shown["certified_steps"], shown["launch"], shown["accusations"]) == (4, 1, [])
    assert hydra("unstake", "100 HYDRA", "--wallet", "tom").returncode == 0


@pytest.mark.usefixtures("validator")
def test_leaving_and_canceling_free_stake_and_reward(home: Path, hydra: Command, create: tuple[str, ...]) -> None:
    created = hydra(*with_keys(home, create, request_id="canceled"), "--no-wait", "--yes", "--json", timeout=180)
    *_, replicated, last = map(json.loads, created.stdout.splitlines())
    assert replicated["event"] == "replicated" and hydra("volunteer", "stop").returncode == 0
    job = last["job"]
    for name in ("me", "vera"):
        client = client_of(home, name)
        stake(client, Role.TRAINER, 100 * HYDRA)
        registration.join(client, Identity.generate(), job)
    shown = json.loads(hydra("job", "show", str(job), "--json").stdout)
    assert (shown["seated"], len(shown["waiting"])) == ([], 2)
    make_move(client_of(home, "vera"), job, Seating(shown["waiting"]))
    assert "100 HYDRA is allocated to running jobs" in hydra("unstake", "1 HYDRA").stderr
    assert registration.leave_if_unused(client_of(home, "me"), job)
    assert hydra("unstake", "100 HYDRA").returncode == 0

    assert hydra("job", "cancel", str(job), "--yes", "--wallet", "tom").returncode == 2
    assert json.loads(hydra("job", "cancel", str(job), "--yes", "--json").stdout)["amount_wei"] > 1999 * HYDRA
    assert "canceled" in hydra("job", "list").stdout
    assert f"{job} is a training job, not a campaign" in hydra("campaign", "review", str(job)).stderr
    assert hydra("unstake", "100 HYDRA", "--wallet", "vera").returncode == 0


@pytest.mark.usefixtures("validator")
def test_sponsor_learns_why_validators_declined(home: Path, hydra: Command, create: tuple[str, ...]) -> None:
    endless = with_keys(home, with_defaults(["--steps=1000000"], *create[:-1]), rate="1 wei", window=60)
    done = hydra(*endless, "--yes", timeout=180)
    assert done.returncode == 2 and "too few validators accepted it" in done.stderr and "window" in done.stderr
    escrow = client_of(home, "me").escrow
    assert escrow.ledger(escrow.job_count()).refunded == 2000 * HYDRA

"""`make test-testnet`: a campaign and a training job, played by the command line behind a hosted endpoint's faults.

A seed fixes the data, the outages and the sequence of faults. Which request meets which fault also depends on timing.
"""

import asyncio
import os
from collections import Counter
from pathlib import Path

import pytest

from examples.demo import accounting
from examples.demo.cluster import NODE, SPONSOR, Cluster, Node, Outcome
from hydra_node.chain.bindings import events
from hydra_node.chain.enums import Role
from tests.support.chain.fault_proxy import Plan
from tests.support.chain.faults import HOSTED_FAULTS
from tests.support.chain.stablecoin import USDC
from tests.support.chain.testnet import FUNDS, public_cluster
from tests.support.commands import save
from tests.support.seeds import SEED

SEEDS = range(SEED, SEED + int(os.environ.get("HYDRA_SEEDS", "1")))
FAULT_RATE = 0.1
OUTAGE_EVERY = 30.0
VALIDATORS = [Node("validator-a"), Node("validator-b")]
TRAINERS = [Node("trainer-a"), Node("trainer-b")]
CONTRIBUTORS = ["contributor-a", "contributor-b"]
STAKES = {Role.VALIDATOR: 2000, Role.TRAINER: 200}
STEPS, BATCH, RATE = 12, 64, USDC // 100
LICENSE = "--licence=CC0-1.0"
TERMS = ("--reward=100 USDC", "--validator-fee=20 USDC", "--window=1800", "--yes")


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", SEEDS)
async def test_campaign_and_job_are_paid_exactly_once(seed: int, tmp_path: Path) -> None:
    l1_gas = 150_000 if seed % 2 else 0  # Anvil does not use it up, so it would hide estimates that are too low
    plan = Plan(seed, FAULT_RATE, HOSTED_FAULTS, OUTAGE_EVERY, hosted=True, l1_gas=l1_gas)
    # Every wait of the cluster fails as soon as any process exits with an error.
    async with public_cluster(tmp_path, plan, TRAINERS, VALIDATORS, CONTRIBUTORS) as cluster:
        cluster.stall_seconds = 180
        await cluster.start_validators(f"{STAKES[Role.VALIDATOR]} USDC")
        for node in VALIDATORS:
            await cluster.event(node.name, "matured")
        dataset = await collect_data(cluster, seed)
        outcome = await train(cluster, dataset, seed)
        await cluster.exits(*CONTRIBUTORS)
        await cluster.until(lambda: not books(cluster)["credits"].remaining, "the collection of fees and refunds")

        assert all(cluster[node.name].running for node in VALIDATORS)
        assert not [each.name for each in cluster.participants.values() if "Traceback" in each.log.read_text()]
        await asyncio.to_thread(check_payments, cluster, outcome)
        await asyncio.to_thread(check_books, cluster)
        seen = cluster.proxy.seen
        print(f"seed {seed}: {seen.total()} faults in {cluster.proxy.requests.total()} requests: {dict(seen)}")
        assert seen.keys() == {*HOSTED_FAULTS, "limit", "reorg"}


async def collect_data(cluster: Cluster, seed: int) -> str:
    """Play the campaign and return its dataset's CID."""
    first = 37 * seed % 1000
    reference = save(cluster.folder / "reference.npz", first, first + 240)
    schema = (f"--reference={reference}", "--classes=10", "--scale=16", "--max-items=200", "--reveal-seconds=3600")
    await cluster.spawn(Node(SPONSOR), NODE, "campaign", "create", *schema, LICENSE, *TERMS)
    campaign = (await cluster.event(SPONSOR, "campaign_created"))["campaign"]
    for index, name in enumerate(CONTRIBUTORS):
        start = first + 240 + 150 * index
        file = save(cluster.folder / name / "data.npz", start, start + 150)
        submit = ("data", "submit", f"--campaign={campaign}", f"--file={file}")
        await cluster.spawn(Node(name), NODE, *submit, LICENSE, "--yes")
    await cluster.start_trainers(f"{STAKES[Role.TRAINER]} USDC")
    dataset = await cluster.event(SPONSOR, "dataset")
    await cluster.exits(SPONSOR)
    return str(dataset["cid"])


async def train(cluster: Cluster, dataset: str, seed: int) -> Outcome:
    model = ("--model=mlp", f"--data={dataset}", f"--seed={seed}", f"--steps={STEPS}", f"--batch={BATCH}")
    pay = (f"--rate={RATE / USDC} USDC", "--links=lan")
    await cluster.spawn(Node(SPONSOR), NODE, "job", "create", *model, *pay, *TERMS)
    return await cluster.finish()


def books(cluster: Cluster) -> dict[str, accounting.Holding]:
    return accounting.accounts(cluster.client.history.all(), str)


def check_payments(cluster: Cluster, outcome: Outcome) -> None:
    """Assert that everyone paid once for what it asked, and was paid for all of its work."""
    find, address = cluster.client.history.find, cluster.addresses
    assert len(find(events.JobOpened)) == len(find(events.JobEnded)) == 2
    assert not find(events.Slashed)
    for role, nodes in ((Role.VALIDATOR, VALIDATORS), (Role.TRAINER, TRAINERS)):
        for node in nodes:
            assert [each.amount for each in find(events.Staked, operator=address[node.name])] == [STAKES[role] * USDC]
    for name in CONTRIBUTORS:
        (committed,) = find(events.Committed, payer=address[name])
        assert find(events.BondSettled, submission_id=committed.submission_id, returned=True)
        assert len(find(events.Claimed, account=address[name])) == 1
    trainers = [outcome.accounts[node.name] for node in TRAINERS]
    assert [each.paid for each in trainers] == [each.owed for each in trainers]
    assert sum(each.paid for each in trainers) == STEPS * BATCH * RATE
    for node in VALIDATORS:
        assert {each.job_id for each in find(events.FeePaid, account=address[node.name])} == {1, 2}


def check_books(cluster: Cluster) -> None:
    """Assert that the events explain what the contracts hold, and that the participants have all the rest."""
    client = cluster.client
    explained: Counter[str] = Counter()
    for name, account in books(cluster).items():
        assert account.remaining == 0 or account.contract == accounting.STAKES, name
        explained[account.contract] += account.remaining + account.burned
    assert explained == {each.NAME: client.token.balance_of(each.address) for each in (client.escrow, client.stakes)}
    wallets = sum(map(client.token.balance_of, cluster.addresses.values()))
    assert wallets + explained.total() == FUNDS.tokens * len(cluster.addresses)

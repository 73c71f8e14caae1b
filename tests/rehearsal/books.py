"""Who was paid what, according to the chain and the certified records. No node's own report is believed."""

from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from examples.demo import accounting
from hydra_node.chain.bindings import events
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.host import API_FILE
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.protocol.jobs.registration import enrollment_of
from hydra_node.protocol.jobs.segments import certified_samples
from tests.rehearsal.machines import Friends, Machine


def owed(friends: Friends, client: ChainClient, job: int, keeper: Machine, node: Path) -> Counter[str]:
    """Return the price of each wallet's certified samples, in a job that must have run to its end. Blocking.

    The records come from the validator on `keeper` that has the data directory `node`.
    """
    head = certified_head_of(client.history, job)
    terms = client.training.terms(job)
    assert head.step == terms.steps, f"job {job} ended early"
    with (
        friends.network.joined(friends.machines.index(keeper)),
        IpfsClient((node / API_FILE).read_text(encoding="ascii")) as ipfs,
    ):
        samples = certified_samples(ipfs, head.certifications)
    wallets = enrollment_of(client, job).wallets
    return Counter({wallets[peer]: count * terms.rate_per_sample for peer, count in samples.items()})


def paid(client: ChainClient, job: int, wallet: str) -> int:
    return sum(claim.amount for claim in client.history.find(events.Claimed, job_id=job, account=wallet))


def uncollected(client: ChainClient) -> int:
    """Return the fees, bonds and refunds that wait in the escrow."""
    return accounting.accounts(client.history.all(), str)["credits"].remaining


def check_nothing_was_paid_twice(client: ChainClient, jobs: int) -> None:
    """Commands were repeated after crashes, and transactions after lost replies."""
    find = client.history.find
    assert len(find(events.JobOpened)) == len(find(events.JobEnded)) == jobs
    validators = [staked.operator for staked in find(events.Staked) if staked.role == Role.VALIDATOR]
    assert len(validators) == len(set(validators))
    commitments = find(events.Committed)
    assert len(commitments) == len({(committed.job_id, committed.contributor) for committed in commitments})
    # A campaign for invited people has no bonds. `check_balance` finds any other bond that has not been settled.
    assert all(settled.returned for settled in find(events.BondSettled))


def loss_of_the_cheat(client: ChainClient, cheat: str) -> int:
    """Return what the cheat has lost in all, and check that nobody else was punished."""
    slashed = client.history.find(events.Slashed)
    assert {(each.role, each.operator) for each in slashed} == {(Role.TRAINER, cheat)}
    earned = sum(claim.amount for claim in client.history.find(events.Claimed, account=cheat))
    return sum(each.amount for each in slashed) - earned


def check_balance(client: ChainClient, wallets: Iterable[str], supply: int) -> None:
    """Assert that the events explain what the contracts hold, and that the wallets have all the rest."""
    explained = Counter[str]()
    for name, account in accounting.accounts(client.history.all(), str).items():
        assert account.remaining == 0 or account.contract == accounting.STAKES, name
        explained[account.contract] += account.remaining + account.burned
    assert explained == {each.NAME: client.token.balance_of(each.address) for each in (client.escrow, client.stakes)}
    assert sum(map(client.token.balance_of, wallets)) + explained.total() == supply

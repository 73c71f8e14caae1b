"""Contract calls that move tokens: deposits, which need an approval first, and the collection of credits."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from hydra_node.chain.abi.reverts import TokenRefusedError
from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import Collected, Committed, JobOpened, Transfer
from hydra_node.chain.bindings.structs import CampaignTerms, JobTerms, Lot, TrainingTerms
from hydra_node.chain.contracts.base import require_sender
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.chain.tx.transactions import Receipt

CONCURRENT_COMMITS = 16
_CONCURRENT_ITEMS_DIVISOR = 16


@contextmanager
def ensure_allowance(client: ChainClient, spender: str, amount: int) -> Iterator[None]:
    """Approve `amount` wei if needed and hold the allowance lock. Raises `HydraError`, `AccountBusyError`."""
    with require_sender(client.sender, "paying").lock_allowances():
        for _ in range(2):  # the first call may only resume a crashed process's approval, which has been spent
            if client.token.allowance(client.address, spender) >= amount:
                break
            _approve(client, spender, amount)
        yield


def _approve(client: ChainClient, spender: str, amount: int) -> None:
    try:
        client.token.approve(spender, amount)
    except TokenRefusedError:
        # Some tokens, such as USDT, only change an allowance from or to zero.
        if not client.token.allowance(client.address, spender):
            raise
        client.token.approve(spender, 0)
        client.token.approve(spender, amount)


def transfer(client: ChainClient, receiver: str, amount: int, key: str | None = None) -> None:
    """Send `amount` wei, at most once for an idempotency `key`. Raises `RevertedError`."""
    receipt = client.token.transfer(receiver, amount, key=key)
    # ERC-20 lets a token return false instead of reverting, so only its event shows that anything has moved.
    if not any(isinstance(event, Transfer) for event in receipt.events):
        raise TokenRefusedError(
            "the transfer", "", {}, "the token moved nothing", transaction=f"0x{receipt.tx_hash.hex()}"
        )


def stake(client: ChainClient, role: Role, amount: int, key: str | None = None) -> Receipt:
    """Add `amount` wei to the account's stake, at most once for an idempotency `key`. Raises `RevertedError`."""
    with ensure_allowance(client, client.stakes.address, amount):
        return client.stakes.stake(role, amount, key=key)


def prepare_top_up(client: ChainClient, role: Role) -> str:
    """Wait for earlier top-ups of the stake, and return the key for the next. Call this before reading the stake."""
    return client.stakes.next_key(f"top-up-{role.name.lower()}")


def open_job(
    client: ChainClient,
    job: JobTerms,
    terms: CampaignTerms | TrainingTerms,
    key: str | None = None,
    *,
    trainers: Sequence[str] = (),
) -> int:
    """Escrow the reward, pay the opening fee and return the job's ID. Raises `RevertedError`.

    An idempotency `key` opens at most one job, with the terms of the first call that was signed. If a training
    job names the addresses of `trainers`, nobody else can join it.
    """
    with ensure_allowance(client, client.escrow.address, job.reward + client.escrow.opening_fee(job.reward)):
        if isinstance(terms, CampaignTerms):
            receipt = client.submissions.open_campaign(job, terms, key=key)
        else:
            receipt = client.training.open_training(job, terms, list(trainers), key=key)
    return receipt.event(JobOpened).job_id


def resume_opening(client: ChainClient, key: str) -> int | None:
    """Return the ID of the job that `open_job` opened with `key`, once it is mined, or None if nothing was sent."""
    receipt = client.submissions.resume(key) or client.training.resume(key)
    return receipt.event(JobOpened).job_id if receipt else None


def submission_fee(client: ChainClient, job_id: int, item_count: int, *, invited: bool) -> int:
    """Return the fee in wei of the next submission. Raises `RevertedError` if it does not fit."""
    taken = client.submissions.intake(job_id)
    return client.submissions.submission_fee(job_id, taken.submissions + 1, taken.item_count, item_count, invited)


def max_submission_fee(
    client: ChainClient, job_id: int, item_count: int, *, invited: bool, queued: Sequence[int] = ()
) -> int:
    """Return the fee in wei that a commitment allows for, in case others are mined first.

    `queued` has the numbers of items of the caller's own commitments that are not mined yet.
    """
    registry = client.submissions
    terms, taken = registry.terms(job_id), registry.intake(job_id)
    number = min(taken.submissions + len(queued) + CONCURRENT_COMMITS, terms.max_submissions)
    room = terms.max_total_items
    # The first half of the room is almost free, so a commitment need not fail over its place in it.
    filled = max(taken.item_count + sum(queued) + item_count, room // 2) + room // _CONCURRENT_ITEMS_DIVISOR
    earlier_items = max(0, min(filled, room) - item_count)
    return registry.submission_fee(job_id, number, earlier_items, item_count, invited)


def commit_submission(client: ChainClient, job_id: int, lot: Lot) -> int:
    """Post a commitment with its fee and bond, and return the submission ID. Idempotent. Raises `RevertedError`."""
    fee = max_submission_fee(client, job_id, lot.item_count, invited=lot.invitation != ZERO_ADDRESS)
    with ensure_allowance(client, client.submissions.address, client.submissions.terms(job_id).bond + fee):
        receipt = client.submissions.commit(job_id, lot, fee, key=f"commit-{job_id}-{lot.commitment.hex()}")
    return receipt.event(Committed).submission_id


def appeal(client: ChainClient, job_id: int, round_number: int) -> Receipt:
    """Pay the jury to repeat a round. Raises `RevertedError`."""
    with ensure_allowance(client, client.settlements.address, client.settlements.appeal_fee(job_id)):
        return client.settlements.appeal(job_id, round_number)


def collect(client: ChainClient, account: str | None = None) -> int:
    """Have the escrow pay the fees, refunds and bonds that it owes an account, by default the client's.

    Returns:
        The amount paid, which is zero if nothing was owed or somebody else was first.

    Raises:
        RevertedError: The token refuses the transfer. The amount remains owed.
    """
    account = account or client.address
    if not client.escrow.owed(account):
        return 0
    receipt = client.escrow.collect(account)
    return sum(event.amount for event in receipt.events if isinstance(event, Collected))

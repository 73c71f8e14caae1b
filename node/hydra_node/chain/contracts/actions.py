"""The contract calls that move tokens: transfers, deposits that need an ERC-20 approval first, and collecting credits.

All functions block, and amounts are in wei. A call with an *idempotency key* is executed at most once for that key,
however often it is repeated.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from hydra_node.chain.abi.reverts import TokenRefusedError
from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import Collected, Committed, JobOpened, Transfer
from hydra_node.chain.bindings.structs import CampaignTerms, JobTerms, Lot, TrainingTerms
from hydra_node.chain.contracts.base import require_sender
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.chain.tx import fees
from hydra_node.chain.tx.tracker import simulate
from hydra_node.chain.tx.transactions import ContractCall, Receipt

CONCURRENT_COMMITS = 16
_CONCURRENT_ITEMS_DIVISOR = 16
_FEE_RESERVE = 2  # times a transfer's fee, since the price may rise before it is signed, or force a replacement


@contextmanager
def ensure_allowance(client: ChainClient, spender: str, amount: int) -> Iterator[None]:
    """Approve the contract `spender` to take `amount` wei of the client's tokens, for a deposit within the block.

    No approval is sent if the allowance already suffices. A lock keeps other threads and processes from using or
    replacing the allowance until the block ends.

    Raises:
        HydraError: The client has no wallet.
        AccountBusyError: Another process held the lock for too long.
    """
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
    """Send `amount` wei of the network's token to `receiver`, at most once for an idempotency `key`.

    Raises:
        RevertedError: The token refused the transfer.
    """
    receipt = client.token.transfer(receiver, amount, key=key)
    # ERC-20 lets a token return false instead of reverting, so only its event shows that anything has moved.
    if not any(isinstance(event, Transfer) for event in receipt.events):
        raise TokenRefusedError(
            "the transfer", "", {}, "the token moved nothing", transaction=f"0x{receipt.tx_hash.hex()}"
        )


def gas_transfer(receiver: str, amount: int) -> ContractCall:
    """Return the call that sends `amount` wei of the chain's native coin."""
    return ContractCall("the transfer of gas", receiver, b"", value=amount)


def spare_gas(client: ChainClient, receiver: str) -> int:
    """Return the most wei of the native coin that the account can send to `receiver`, and still pay the fee."""
    rpc = client.rpc
    balance = rpc.balance_of(client.address)
    price = fees.market_fees(rpc).limit
    if balance <= _FEE_RESERVE * fees.TRANSFER_GAS * price:
        return 0  # an endpoint may refuse to simulate for such an account
    gas = simulate(rpc, client.address, gas_transfer(receiver, 1)) + fees.data_gas(rpc, client.address, b"")
    fee = gas * price + fees.data_fee(rpc, b"")
    return max(0, balance - _FEE_RESERVE * fee)


def stake(client: ChainClient, role: Role, amount: int, key: str | None = None) -> Receipt:
    """Add `amount` wei of the client's tokens to its stake in a `role`, at most once for an idempotency `key`.

    Raises:
        RevertedError: The contract or the token refused the deposit.
    """
    with ensure_allowance(client, client.stakes.address, amount):
        return client.stakes.stake(role, amount, key=key)


def prepare_top_up(client: ChainClient, role: Role) -> str:
    """Wait for this wallet's pending additions to its stake, and return the idempotency key for the next addition.

    Call this before reading the stake, or an addition that is still pending would be made twice.
    """
    return client.stakes.next_key(f"top-up-{role.name.lower()}")


def open_job(
    client: ChainClient,
    job: JobTerms,
    terms: CampaignTerms | TrainingTerms,
    key: str | None = None,
    *,
    trainers: Sequence[str] = (),
) -> int:
    """Open a campaign or a training job on chain: escrow its reward, pay the opening fee, and return its ID.

    Args:
        client: A client with the sponsor's wallet.
        job: The reward, fee, deadlines and spec.
        terms: The terms that are specific to a campaign or to a training job.
        key: An idempotency key. It opens at most one job, with the terms of the first call that was signed.
        trainers: The addresses of the only trainers that may join a training job. If it is empty, anybody may.

    Raises:
        RevertedError: The contract refused the terms, or the wallet lacks the tokens.
    """
    with ensure_allowance(client, client.escrow.address, job.reward + client.escrow.opening_fee(job.reward)):
        if isinstance(terms, CampaignTerms):
            receipt = client.submissions.open_campaign(job, terms, key=key)
        else:
            receipt = client.training.open_training(job, terms, list(trainers), key=key)
    return receipt.event(JobOpened).job_id


def resume_opening(client: ChainClient, key: str) -> int | None:
    """Wait for an interrupted `open_job` with this idempotency `key`, and return the job's ID, or None if unsent."""
    receipt = client.submissions.resume(key) or client.training.resume(key)
    return receipt.event(JobOpened).job_id if receipt else None


def submission_fee(client: ChainClient, job_id: int, item_count: int, *, invited: bool) -> int:
    """Return the fee in wei that the next submission of `item_count` items to a campaign would burn.

    Raises:
        RevertedError: The campaign has no room for the submission.
    """
    taken = client.submissions.intake(job_id)
    return client.submissions.submission_fee(job_id, taken.submissions + 1, taken.item_count, item_count, invited)


def max_submission_fee(
    client: ChainClient, job_id: int, item_count: int, *, invited: bool, queued: Sequence[int] = ()
) -> int:
    """Return the highest fee in wei that a submission to a campaign should offer, in case others are mined first.

    The fee rises as a campaign fills up, and a submission fails if the fee exceeds its offer. `queued` has the numbers
    of items in the caller's own submissions that are not mined yet.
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
    """Put the hash of a submission on chain, pay its fee and deposit, and return its ID. It is safe to repeat.

    Raises:
        RevertedError: The campaign does not accept the submission, or the wallet lacks the tokens.
    """
    fee = max_submission_fee(client, job_id, lot.item_count, invited=lot.invitation != ZERO_ADDRESS)
    with ensure_allowance(client, client.submissions.address, client.submissions.terms(job_id).bond + fee):
        # The key names the commitment, so that a rerun after a crash resumes this transaction instead of paying again.
        receipt = client.submissions.commit(job_id, lot, fee, key=f"commit-{job_id}-{lot.commitment.hex()}")
    return receipt.event(Committed).submission_id


def appeal(client: ChainClient, job_id: int, round_number: int) -> Receipt:
    """Appeal against the result of a job's voting round, and pay the fee for all validators to vote on it again.

    Raises:
        RevertedError: The result cannot be appealed, or the wallet lacks the tokens.
    """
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

"""Show, stake, send and claim a wallet's tokens. These functions block, and implement the like-named `Client` methods.

Amounts named `wei` are integers in the token's smallest unit. *Stake* is a deposit that a trainer or validator loses if
it cheats. The part of it that backs running jobs is *allocated*. Getting stake back takes two steps: `unstake` starts a
waiting time called *unbonding*, and `withdraw` pays out afterward.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from hydra_node.chain.amounts import ETHER, Amount, Currency, format_coin
from hydra_node.chain.bindings import events
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.base import require_sender
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.forwarder import loses_funds_at
from hydra_node.chain.contracts.lifecycle import advance, display_name
from hydra_node.chain.deployment import chain_name
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import chain_time, format_timestamp
from hydra_node.chain.tx.outbox import Outbox, TxState
from hydra_node.chain.tx.sender import Sender, outbox_path
from hydra_node.chain.tx.tracker import Tracker
from hydra_node.chain.tx.transactions import InsufficientFundsError, funding_remedy
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.events import Busy, Event, Listener, Notice, TokensMoved, Topic
from hydra_node.protocol.jobs.registration import release_ended
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session

_CHAIN = Busy("waiting for the chain")


class Balance(Event, frozen=True, kw_only=True):
    """An event with an account's tokens, stakes and unclaimed pay. Its message states the same in words.

    Attributes:
        address: The account's address.
        tokens_wei: The tokens that the account can spend, in the token's smallest unit.
        gas_wei: The account's balance of the chain's own coin, which pays for transactions.
        stake_wei: The staked tokens by role, "trainer" or "validator".
        allocated_wei: The part of each stake that backs running jobs.
        unbonding_wei: The tokens by role that have been unstaked, but not yet withdrawn.
        claimable_wei: The rewards, fees and refunds that `Client.claim` would collect.
        pending: A notice for each job whose result can still be appealed, so that its pay cannot be claimed yet.
        unreadable_jobs: The jobs whose list of rewards no peer provided. There may be more to claim from them.
    """

    address: str
    tokens_wei: int
    gas_wei: int
    stake_wei: dict[str, int]
    allocated_wei: dict[str, int]
    unbonding_wei: dict[str, int]
    claimable_wei: int
    pending: list[Notice]
    unreadable_jobs: list[int]


@dataclass(frozen=True)
class Transaction:
    """A transaction that the wallet has sent from this machine, as `hydra-node tx list` shows it.

    Attributes:
        number: The transaction's number in this machine's own record. It is not the nonce.
        state: Whether the transaction is pending, or how it has ended.
        call: What the transaction does, in words.
        created_at: The Unix time at which the transaction was first recorded.
        hashes: The hash of each version that was sent. A transaction is sent again with a higher fee if it is stuck.
        reason: Why the transaction has failed or is delayed, or "".
    """

    number: int
    state: TxState
    call: str
    created_at: int
    hashes: list[str]
    reason: str


def require_tokens(client: ChainClient, wei: int) -> None:
    """Raise InvalidOptionError if the wallet has fewer than `wei` tokens. The error says how to get more.

    Call this before asking the user to confirm a payment, so that nobody agrees to something that must fail.
    """
    tokens = client.token.balance_of(client.address)
    # An interrupted run of the same command may have spent them. If it has not, the simulation reports the shortage.
    if tokens < wei and not (client.sender and client.sender.recently_interrupted()):
        missing = client.currency.format(wei - tokens, "up")
        raise InvalidOptionError(
            f"insufficient balance: {client.address} has {client.currency.format(tokens)}",
            expected=f"at least {client.currency.format(wei, 'up')}",
            remedy=funding_remedy(client.deployment.chain_id, client.address, client.currency.symbol, missing),
        )


def warn_if_unfunded(session: Session, address: str) -> None:
    """Warn the user if `address` has no ether for gas, which suggests that it belongs to another network."""
    if not session.reader.rpc.balance_of(address):
        session.note(
            f"warning: {address} has no ether for gas on this network; check that its owner sees this address in: "
            "hydra-node balance"
        )


def positive_amount(amount: Amount, currency: Currency) -> int:
    """Convert an amount of tokens that a user has written into the token's smallest unit (wei).

    Raises:
        InvalidAmountError: The text is not an amount of this currency.
        InvalidOptionError: The amount is zero.
    """
    wei = currency.parse(str(amount))
    if not wei:
        raise InvalidOptionError(f"invalid amount {amount!r}", expected="an amount above 0")
    return wei


def job_name(client: ChainClient, number: int) -> str:
    """Return the name by which messages call the job or campaign with this ID, such as "campaign 1" or "job 2"."""
    return display_name(client.escrow.job(number).kind, number)


def parse_role(name: str) -> Role:
    """Convert the name "trainer" or "validator" into a `Role`. Raises InvalidOptionError for any other name."""
    if name.upper() not in Role.__members__:
        raise InvalidOptionError(f"invalid role {name!r}", expected="trainer or validator")
    return Role[name.upper()]


def confirm_stake(session: Session, client: ChainClient, role: Role, stake: Amount) -> int:
    """Ask the user to agree to raising the wallet's stake to `stake` tokens, and return that amount in wei.

    This sends no transaction. If `stake` is empty or 0, it asks nothing and returns 0.

    Raises:
        InvalidOptionError: The wallet lacks the tokens that it would have to add.
    """
    if not stake:
        return 0
    wei = positive_amount(stake, client.currency)
    require_tokens(client, wei - client.stakes.stake_of(role, client.address))
    session.confirm(f"Stake up to {client.currency.format(wei, 'exact')} from {client.address}?")
    return wei


# Staking, unstaking and each transfer report within `operation`. If that fails, repeating the call pays nothing more.


# Staking, unstaking and each transfer report their success inside `client.operation()`. If the process dies before the
# user has seen that report, repeating the command finds the same transaction, and pays nothing more.
def stake(session: Session, amount: Amount, role: Role) -> None:
    """Deposit `amount` further tokens as the wallet's stake for `role`, once the user has agreed."""
    client = session.signer
    name = role.name.lower()
    wei = positive_amount(amount, client.currency)
    tokens = client.currency.format(wei, "exact")
    require_tokens(client, wei)
    session.confirm(f"Stake {tokens} as {name} from {client.address}?")
    session.report(_CHAIN)
    with client.operation():
        actions.stake(client, role, wei)
        session.report(TokensMoved(f"{tokens} staked as {name}", Topic.STAKED, wei))


def unstake(session: Session, amount: Amount, role: Role) -> int:
    """Start the waiting time for `amount` of the wallet's stake, or for "all" that no running job needs.

    Returns:
        The Unix time from which `withdraw` can pay the tokens out.
    """
    client = session.signer
    name = role.name.lower()
    wanted = None if _means_all(amount, client.currency) else positive_amount(amount, client.currency)
    session.report(_CHAIN)
    wei = _require_unallocated(client, role, wanted)
    with client.operation():
        ready = client.stakes.request_withdraw(role, wei).event(events.WithdrawRequested).ready_at
        then = f"hydra-node unstake --role {name} --wallet {session.wallet_name}"
        unbonding = client.currency.format(wei, "exact")
        text = f"{unbonding} can be withdrawn from {format_timestamp(ready)}; then run: {then}"
        session.report(Notice(text, Topic.UNSTAKING, details={"amount_wei": wei, "role": name, "ready_at": ready}))
    return ready


def transfer(session: Session, amount: Amount, to: str) -> None:
    """Send tokens, or ether if `amount` names ETH, to an address or a local wallet, once the user has agreed."""
    receiver = session.address_of(to)
    if loses_funds_at(session.signer.deployment, receiver):
        owner = "one of the network's contracts" if int(receiver, 16) else "nobody"
        raise InvalidOptionError(
            f"{receiver} is the address of {owner}, so whatever is sent there is lost for good",
            remedy="send to the address that the recipient sees in: hydra-node balance",
        )
    symbol = str(amount).upper().strip().removeprefix("ALL ").lstrip("0123456789. ")  # "ETH" for "5 eth" or "all ETH"
    # A token may call itself ETH. All of its amounts are then shown so, and must mean the token here too.
    if symbol == ETHER.symbol != session.signer.currency.symbol.upper():
        _transfer_gas(session, amount, receiver)
    else:
        _transfer_tokens(session, amount, receiver)


def _transfer_tokens(session: Session, amount: Amount, receiver: str) -> None:
    client = session.signer
    key = None
    if _means_all(amount, client.currency):
        key = client.token.next_key("transfer-all")  # which first completes an interrupted run
        _require_nothing_pending(require_sender(client.sender, "a transfer"))
        wei = client.token.balance_of(client.address)
        if not wei:
            session.note(f"{client.address} has no {client.currency.symbol} left to send")
            return
    else:
        wei = positive_amount(amount, client.currency)
    tokens = client.currency.format(wei, "exact")
    require_tokens(client, wei)
    warn_if_unfunded(session, receiver)
    session.confirm(f"Send {tokens} from {client.address} to {receiver}?")
    session.report(_CHAIN)
    with client.operation():
        actions.transfer(client, receiver, wei, key)
        session.report(TokensMoved(f"{tokens} sent to {receiver}", Topic.SENT, wei))


def _transfer_gas(session: Session, amount: Amount, receiver: str) -> None:
    client = session.signer
    sender = require_sender(client.sender, "a transfer")
    if session.host_key is not None:
        raise InvalidOptionError("a hosted network's gas is free, and worth nothing", remedy="send tokens instead")
    key = None
    warning = ""
    if _means_all(amount, ETHER):
        key = sender.next_key("transfer-all-gas")  # which first completes an interrupted run
        _require_nothing_pending(sender)
        wei = actions.spare_gas(client, receiver)
        if not wei:
            session.note(f"{client.address} has no more ether than it would cost to send")
            return
        warning = " The wallet can then neither claim, withdraw nor send tokens."
    else:
        wei = positive_amount(amount, ETHER)
        if wei > client.rpc.balance_of(client.address) and not sender.recently_interrupted():  # as in `require_tokens`
            raise InsufficientFundsError(client.deployment.chain_id, client.address, format_coin(wei, "exact"))
    ether = format_coin(wei, "exact")
    session.confirm(f"Send {ether} from {client.address} to {receiver}?{warning}")
    session.report(_CHAIN)
    with client.operation():
        client.send(actions.gas_transfer(receiver, wei), key=key)
        session.report(TokensMoved(f"{ether} sent to {receiver}", Topic.GAS_SENT, wei))


def _means_all(amount: Amount, currency: Currency) -> bool:
    return str(amount).lower().split() in (["all"], ["all", currency.symbol.lower()])


def _require_nothing_pending(sender: Sender) -> None:
    """Raise HydraError if a transaction is on its way, so that "all" would count what that is about to spend.

    The transfer could then not be paid for. It would stay signed, and take whatever reaches the wallet later.
    """
    for entry in sender.outbox.unsettled():
        if entry.state is TxState.SENT:
            raise HydraError(
                f"transaction {entry.number} ({entry.call.title}) is still pending",
                remedy=f"wait for it, or run: hydra-node tx cancel {entry.number}",
            )


def withdraw(session: Session, role: Role) -> int:
    """Move the stake whose waiting time has ended back into the wallet, and return its amount in wei."""
    client = session.signer
    session.report(_CHAIN)
    paid = client.stakes.withdraw(role).event(events.Withdrawn).amount
    session.report(TokensMoved(f"{client.currency.format(paid)} withdrawn", Topic.WITHDRAWN, paid))
    return paid


def transactions(session: Session) -> list[Transaction]:
    """Return the transactions that the wallet has sent from this machine, with their states. Needs no password."""
    address = session.address
    rpc = session.reader.rpc
    outbox = Outbox(outbox_path(chain_name(rpc), address, session.accounts_folder))
    Tracker(rpc, address, outbox).refresh_all()
    found = []
    for each in outbox.entries():
        hashes = [f"0x{attempt.tx_hash.hex()}" for attempt in each.attempts]
        found.append(
            Transaction(each.number, each.state, each.call.title, int(each.created), hashes, each.reason or "")
        )
    return found


def cancel_transaction(session: Session, number: int) -> None:
    """Replace a pending transaction by one that does nothing, once the user has agreed. See `Transaction.number`."""
    sender = session.signer.sender
    assert sender is not None
    title = sender.outbox.entry(number).call.title
    session.confirm(f"Cancel transaction {number} ({title})?")
    sender.cancel(number)


def _require_unallocated(client: ChainClient, role: Role, wei: int | None) -> int:
    """Release the stake that ended jobs still hold, and return how much to unstake: `wei`, or all free stake for None.

    Raises:
        InvalidOptionError: No stake is free, or less than `wei`.
    """
    client.history.refresh()
    for job in {event.job_id for event in client.history.find(events.Allocated, role=role, operator=client.address)}:
        advance(client, job)
    client.history.refresh()
    release_ended(client)
    account = client.stakes.account_of(role, client.address)
    free = account.active - account.allocated
    if not free or (wei or 0) > free:
        raise InvalidOptionError(
            f"of {client.currency.format(account.active)} staked, "
            f"{client.currency.format(account.allocated)} is allocated to running jobs",
            expected=f"at most {client.currency.format(free)} to unbond",
            remedy="wait for their end; before training begins, stop the trainer, or run: hydra-node leave",
        )
    return wei or free


def balance(session: Session) -> Balance:
    """Read the wallet's tokens, stakes and unclaimed pay from the chain and from peers. Needs no password."""
    address = session.address
    client = session.reader
    show = client.currency.format
    tokens = client.token.balance_of(address)
    gas = client.rpc.balance_of(address)
    stakes = {role.name.lower(): client.stakes.account_of(role, address) for role in Role}
    lines = [f"{address}: {show(tokens)}, and {format_coin(gas)} for gas"]
    for role, each in stakes.items():
        if each.active:
            lines.append(f"{show(each.active)} staked as {role}, {show(each.allocated)} of it in jobs")
        if each.unbonding:
            now = chain_time(client.rpc)
            wallet = session.wallet_name
            lines.append(format_withdrawal(role, wallet, each.unbonding, each.ready_at, now, currency=client.currency))

    client.history.refresh()
    pending = _pending_results(client, address)
    lines += [each.message for each in pending]
    rewards, unreadable = _unclaimed_rewards(session, address)
    unclaimed = rewards + client.escrow.owed(address)
    if unclaimed:
        lines.append(f"{show(unclaimed)} to claim: hydra-node claim --wallet {session.wallet_name}")
    if unreadable:
        lines.append(f"{_fetch_failure(client, unreadable)}; try again in a minute")
    return Balance(
        "\n".join(lines),
        address=address,
        tokens_wei=tokens,
        gas_wei=gas,
        stake_wei={role: each.active for role, each in stakes.items()},
        allocated_wei={role: each.allocated for role, each in stakes.items()},
        unbonding_wei={role: each.unbonding for role, each in stakes.items()},
        claimable_wei=unclaimed,
        pending=pending,
        unreadable_jobs=list(unreadable),
    )


def _unclaimed_rewards(session: Session, address: str) -> tuple[int, Sequence[int]]:
    """Return an account's unclaimed wei, and the jobs whose rewards no peer provided.

    Asking peers is slow, so jobs whose rewards have all been claimed are left out.
    """
    client = session.reader
    settled = {event.job_id for event in client.history.find(events.RoundSettled)}
    ledgers = {job: client.escrow.ledger(job) for job in settled}
    jobs = [job for job, ledger in ledgers.items() if ledger.claimed < ledger.total]
    if not jobs:
        return 0, ()
    from hydra_node.protocol.claims import RewardAmounts, claimable

    async def fetch(_report: Listener) -> RewardAmounts:
        async with WalletNode(session).ephemeral(client) as host:
            return await claimable(client, host.ipfs, address, jobs)

    found = session.run(fetch)
    return sum(found.amounts.values()), found.unreadable


def format_withdrawal(role: str, wallet: str, amount: int, ready_at: int, now: int, *, currency: Currency) -> str:
    """Say until when `amount` wei of unstaked tokens must wait or, after `ready_at`, how to withdraw them."""
    if now < ready_at:
        return f"{currency.format(amount)} unbonding as {role} until {format_timestamp(ready_at)}"
    return f"{currency.format(amount)} to withdraw: hydra-node unstake --role {role} --wallet {wallet}"


def claim(session: Session) -> int:
    """Collect all that the contracts owe the wallet, report any pay that is not final yet, and return the wei received.

    Raises:
        HydraError: No peer provided some job's list of rewards. Everything else has been claimed.
    """
    client = session.signer
    claimed = claim_available(session)
    pending = _pending_results(client, client.address)
    for each in pending:
        session.report(each)
    if claimed.unreadable:
        raise HydraError(_fetch_failure(client, claimed.unreadable), remedy="claim again in a minute")
    if not (claimed.paid or claimed.released or pending):
        text = "nothing to claim; work is paid once validators have confirmed it"
        session.report(Notice(text, Topic.NOTHING_TO_CLAIM))
    return claimed.paid


class ClaimOutcome(NamedTuple):
    """The result of `claim_available`.

    Attributes:
        paid: The rewards, fees and refunds that the wallet has received, in wei.
        released: The stake that jobs no longer hold, in wei.
        unreadable: The jobs from which nothing could be claimed, because no peer provided their list of rewards.
    """

    paid: int
    released: int
    unreadable: Sequence[int]


def claim_available(session: Session) -> ClaimOutcome:
    """Collect the wallet's rewards, fees and refunds, free the stake of ended jobs, and report each amount.

    Unlike `claim`, this raises no error for a job whose list of rewards is unavailable, but names it in the result.
    """
    from hydra_node.protocol.claims import RewardAmounts, claim_everything

    client = session.signer
    show = client.currency.format

    async def claim_rewards(_report: Listener) -> RewardAmounts:
        async with WalletNode(session).ephemeral(client) as host:
            return await claim_everything(client, host.ipfs)

    session.report(_CHAIN)
    paid = session.run(claim_rewards)
    for job, wei in paid.amounts.items():
        session.report(TokensMoved(f"{job_name(client, job)}: {show(wei)}", Topic.CLAIMED, wei, job=job))
    collected = actions.collect(client)
    if collected:
        session.report(TokensMoved(f"{show(collected)} in fees, refunds and bonds", Topic.COLLECTED, collected))
    released = _release_stake(client)
    if released:
        session.report(TokensMoved(f"{show(released)} of stake is free again", Topic.RELEASED, released))
    return ClaimOutcome(sum(paid.amounts.values()) + collected, released, paid.unreadable)


def _release_stake(client: ChainClient) -> int:
    """Release the stake of finished jobs and the bonds of judged accusations, and return their sum in wei."""

    def allocated() -> int:
        return sum(client.stakes.account_of(role, client.address).allocated for role in Role)

    before = allocated()
    release_ended(client)
    return max(0, before - allocated())  # a running trainer may have joined another job meanwhile


def _pending_results(client: ChainClient, address: str) -> list[Notice]:
    """Describe the results that are not final yet, in the jobs that an account worked on."""
    find = client.history.find
    work = find(events.TrainerJoined, trainer=address) + find(events.Committed, contributor=address)
    pending = []
    for job in sorted({event.job_id for event in work}):
        end = client.settlements.round(job).appeal_end
        if end:
            name = job_name(client, job)
            message = f"{name}: a result becomes claimable at {format_timestamp(end)}, or when its appeals end"
            pending.append(Notice(message, Topic.PENDING, job=job, details={"final_at": end}))
    return pending


def _fetch_failure(client: ChainClient, jobs: Sequence[int]) -> str:
    names = ", ".join(job_name(client, job) for job in jobs)
    return f"cannot fetch the rewards of {names}: no peer provided the reward document"

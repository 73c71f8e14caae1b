"""`hydra-node stake | unstake | claim | transfer | balance`: manage an account's tokens."""

from collections.abc import Sequence
from typing import Annotated, Any, Literal

import typer

from hydra_node.chain.amounts import Currency, format_coin
from hydra_node.chain.bindings.events import (
    Allocated,
    Committed,
    RoundSettled,
    TrainerJoined,
    Withdrawn,
    WithdrawRequested,
)
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import advance
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import chain_time, format_timestamp
from hydra_node.cli.console import session
from hydra_node.cli.console.account_options import AccountOptions, SignerOptions
from hydra_node.cli.console.jobs import job_name
from hydra_node.cli.console.node_options import SwarmOptions
from hydra_node.cli.console.options import InvalidOptionError, positive_amount, require_tokens
from hydra_node.cli.console.output import InteractiveOutput, Output, waiting_for
from hydra_node.errors import HydraError
from hydra_node.protocol.jobs.registration import release_ended

RoleOption = Annotated[Literal["trainer", "validator"], typer.Option(help="Staking role.")]
AmountArgument = Annotated[str, typer.Argument(help="Amount, such as 100, with or without the token symbol.")]


class RewardsUnreadableError(HydraError):
    """Some reward documents are unavailable, so there may be more to claim."""


def stake(
    amount: AmountArgument, role: RoleOption = "trainer", *, signer: SignerOptions, output: InteractiveOutput
) -> None:
    """Stake tokens as a trainer or validator. Stake can be slashed for dishonest work.

    Example: hydra-node stake 100 --role trainer
    """
    chosen = Role[role.upper()]
    client = signer.client()
    wei = positive_amount(amount, client.currency)
    require_tokens(client, wei)
    output.confirm(f"Stake {client.currency.format(wei, 'exact')} as {role} from {client.address}?")
    with client.operation():
        with waiting_for("the chain"):
            actions.stake(client, chosen, wei)
        output.event("staked", f"{client.currency.format(wei, 'exact')} staked as {role}", role=role, amount_wei=wei)


def unstake(
    amount: Annotated[str, typer.Argument(help="Amount to unbond. Omit it to withdraw unbonded stake.")] = "",
    role: RoleOption = "trainer",
    *,
    signer: SignerOptions,
    output: Output,
) -> None:
    """Start unbonding stake, or withdraw unbonded stake.

    Example: hydra-node unstake 100 ; later: hydra-node unstake
    """
    chosen = Role[role.upper()]
    client = signer.client()
    wei = positive_amount(amount, client.currency) if amount else 0
    if wei:
        with waiting_for("the chain"):
            _require_unallocated(client, chosen, wei)
        with client.operation():
            with waiting_for("the chain"):
                ready = client.stakes.request_withdraw(chosen, wei).event(WithdrawRequested).ready_at
            then = f"hydra-node unstake --role {role} --wallet {signer.wallet}"
            unbonding = client.currency.format(wei, "exact")
            text = f"{unbonding} can be withdrawn from {format_timestamp(ready)}; then run: {then}"
            output.event("unstaking", text, role=role, amount_wei=wei, ready_at=ready)
        return
    with waiting_for("the chain"):
        paid = client.stakes.withdraw(chosen).event(Withdrawn).amount
    output.event("withdrawn", f"{client.currency.format(paid)} withdrawn", role=role, amount_wei=paid)


def _require_unallocated(client: ChainClient, role: Role, wei: int) -> None:
    """Release the stake and bonds that can be. Raises InvalidOptionError if less than `wei` is then free."""
    client.history.refresh()
    for job in {event.job_id for event in client.history.find(Allocated, role=role, operator=client.address)}:
        advance(client, job)
    client.history.refresh()
    release_ended(client)
    account = client.stakes.account_of(role, client.address)
    free = account.active - account.allocated
    if wei > free:
        raise InvalidOptionError(
            f"of {client.currency.format(account.active)} staked, "
            f"{client.currency.format(account.allocated)} is allocated to running jobs",
            expected=f"at most {client.currency.format(free)} to unbond",
            remedy="a job frees its stake when it ends; before training begins, see: hydra-node job leave --help",
        )


def transfer(
    amount: AmountArgument,
    to: Annotated[str, typer.Option(help="Recipient: a local wallet name or an address.")],
    signer: SignerOptions,
    output: InteractiveOutput,
) -> None:
    """Send tokens to another account.

    Example: hydra-node transfer 5 --to friend
    """
    receiver = signer.address_of(to)
    client = signer.client()
    wei = positive_amount(amount, client.currency)
    require_tokens(client, wei)
    output.confirm(f"Send {client.currency.format(wei, 'exact')} from {client.address} to {receiver}?")
    with client.operation():
        with waiting_for("the chain"):
            actions.transfer(client, receiver, wei)
        output.event(
            "sent", f"{client.currency.format(wei, 'exact')} sent to {receiver}", address=receiver, amount_wei=wei
        )


def balance(account: AccountOptions, swarm: SwarmOptions, output: Output) -> None:
    """Show balances, stakes and claimable rewards. No password is required.

    Example: hydra-node balance --wallet me
    """
    address = account.address()
    client = account.reader()
    fields: dict[str, Any] = {"address": address, "tokens_wei": client.token.balance_of(address)}
    fields["gas_wei"] = client.rpc.balance_of(address)
    stakes = {role.name.lower(): client.stakes.account_of(role, address) for role in Role}
    for name, part in (("stake_wei", "active"), ("allocated_wei", "allocated"), ("thawing_wei", "thawing")):
        fields[name] = {role: getattr(each, part) for role, each in stakes.items()}
    lines = [f"{address}: {client.currency.format(fields['tokens_wei'])}, and {format_coin(fields['gas_wei'])} for gas"]
    for role, each in stakes.items():
        if each.active:
            in_jobs = client.currency.format(each.allocated)
            lines.append(f"{client.currency.format(each.active)} staked as {role}, {in_jobs} of it in jobs")
        if each.thawing:
            now = chain_time(client.rpc)
            lines.append(
                format_withdrawal(role, account.wallet, each.thawing, each.ready_at, now, currency=client.currency)
            )
    client.history.refresh()
    fields["pending"] = _pending_results(client, address)
    lines += [each["message"] for each in fields["pending"]]
    rewards, unreadable = _unclaimed_rewards(client, swarm, address)
    unclaimed = rewards + client.escrow.owed(address)
    if unclaimed:
        lines.append(f"{client.currency.format(unclaimed)} to claim: hydra-node claim --wallet {account.wallet}")
    if unreadable:
        lines.append(f"{_fetch_failure(client, unreadable)}; try again in a minute")
    output.event("balance", "\n".join(lines), **fields, claimable_wei=unclaimed, unreadable_jobs=unreadable)


def _unclaimed_rewards(client: ChainClient, swarm: SwarmOptions, address: str) -> tuple[int, Sequence[int]]:
    """Return an account's unclaimed wei, and the jobs whose rewards no peer provided.

    Asking peers is slow, so jobs whose rewards have all been claimed are left out.
    """
    settled = {event.job_id for event in client.history.find(RoundSettled)}
    ledgers = {job: client.escrow.ledger(job) for job in settled}
    jobs = [job for job, ledger in ledgers.items() if ledger.claimed < ledger.total]
    if not jobs:
        return 0, ()
    from hydra_node.protocol.claims import Rewards, claimable

    async def fetch() -> Rewards:
        async with swarm.ephemeral_host(client) as host:
            return await claimable(client, host.ipfs, address, jobs)

    found = session.run(fetch())
    return sum(found.amounts.values()), found.unreadable


def format_withdrawal(role: str, wallet: str, amount: int, ready_at: int, now: int, *, currency: Currency) -> str:
    """Describe a pending stake withdrawal at chain time `now`."""
    if now < ready_at:
        return f"{currency.format(amount)} unbonding as {role} until {format_timestamp(ready_at)}"
    return f"{currency.format(amount)} to withdraw: hydra-node unstake --role {role} --wallet {wallet}"


def claim(signer: SignerOptions, swarm: SwarmOptions, output: Output) -> None:
    """Claim your rewards, fees and refunds.

    Also releases the stake and bonds that jobs no longer need.

    Example: hydra-node claim --wallet me
    """
    from hydra_node.protocol.claims import Rewards, claim_everything

    client = signer.client()

    async def claim_rewards() -> Rewards:
        async with swarm.ephemeral_host(client) as host:
            return await claim_everything(client, host.ipfs)

    with waiting_for("the chain"):
        paid = session.run(claim_rewards())
    amount = client.currency.format
    for job, wei in paid.amounts.items():
        output.event("claimed", f"{job_name(client, job)}: {amount(wei)}", job=job, amount_wei=wei)
    collected = actions.collect(client)
    if collected:
        output.event("collected", f"{amount(collected)} in fees, refunds and bonds", amount_wei=collected)
    released = _release_stake(client)
    if released:
        output.event("released", f"{amount(released)} of stake is free again", amount_wei=released)
    pending = _pending_results(client, client.address)
    for each in pending:
        output.event("pending", each["message"], **each)
    if paid.unreadable:
        raise RewardsUnreadableError(_fetch_failure(client, paid.unreadable), remedy="claim again in a minute")
    if not (paid.amounts or collected or released or pending):
        output.event("nothing_to_claim", "nothing to claim; work is paid once validators have confirmed it")


def _release_stake(client: ChainClient) -> int:
    """Release the stake of finished jobs and the bonds of judged accusations, and return their sum in wei."""

    def allocated() -> int:
        return sum(client.stakes.account_of(role, client.address).allocated for role in Role)

    before = allocated()
    release_ended(client)
    return max(0, before - allocated())  # a running trainer may have joined another job meanwhile


def _pending_results(client: ChainClient, address: str) -> list[dict[str, Any]]:
    """Describe the results that are not final yet, in the jobs that an account worked on."""
    work = client.history.find(TrainerJoined, trainer=address) + client.history.find(Committed, contributor=address)
    pending = []
    for job in sorted({event.job_id for event in work}):
        end = client.settlements.round(job).appeal_end
        if end:
            name = job_name(client, job)
            message = f"{name}: a result becomes claimable at {format_timestamp(end)}, or when its appeals end"
            pending.append({"job": job, "final_at": end, "message": message})
    return pending


def _fetch_failure(client: ChainClient, jobs: Sequence[int]) -> str:
    names = ", ".join(job_name(client, job) for job in jobs)
    return f"cannot fetch the rewards of {names}: no peer provided the reward document"

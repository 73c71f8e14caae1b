"""`hydra-node stake | unstake | claim | transfer | balance`: manage an account's tokens."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from hydra_node.chain.amounts import format_coin, format_hydra
from hydra_node.chain.bindings.events import Allocated, Committed, TrainerJoined, Withdrawn, WithdrawRequested
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import chain_time, format_timestamp
from hydra_node.console import session
from hydra_node.console.account_options import AccountOptions, SignerOptions
from hydra_node.console.jobs import job_name
from hydra_node.console.node_options import SwarmOptions
from hydra_node.console.options import InvalidOptionError, positive_amount, require_tokens
from hydra_node.console.output import InteractiveOutput, Output
from hydra_node.console.progress import waiting_for
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient

RoleOption = Annotated[Literal["trainer", "validator"], typer.Option(help="Staking role.")]
AmountArgument = Annotated[str, typer.Argument(help='Token amount, such as "100 HYDRA".')]


class RewardsUnreadableError(HydraError):
    """Some reward documents are unavailable, so there may be more to claim."""


class TotalUnknownError(HydraError):
    """Staking succeeded, so the command must not be repeated, but the new total could not be read."""


def stake(
    amount: AmountArgument, role: RoleOption = "trainer", *, signer: SignerOptions, output: InteractiveOutput
) -> None:
    """Stake tokens as a trainer or validator. Stake can be slashed for dishonest work.

    Example: hydra-node stake "100 HYDRA" --role trainer
    """
    from hydra_node.chain.contracts import actions

    wei = positive_amount(amount)
    chosen = Role[role.upper()]
    client = signer.client()
    require_tokens(client, wei)
    output.confirm(f"Stake {format_hydra(wei, 'exact')} as {role} from {client.address}?")
    with waiting_for("the chain"):
        actions.stake(client, chosen, wei)
        try:
            staked = client.stakes.stake_of(chosen, client.address)
        except HydraError as error:
            raise TotalUnknownError(
                f"{format_hydra(wei, 'exact')} was staked, but the total cannot be read ({error.what})",
                remedy=f"do not stake again; see: {client.command('balance')}",
            ) from error
    output.event("staked", f"{format_hydra(staked)} now staked as {role}", role=role, amount_wei=wei, stake_wei=staked)


def unstake(
    amount: Annotated[str, typer.Argument(help="Amount to unbond. Omit it to withdraw unbonded stake.")] = "",
    role: RoleOption = "trainer",
    *,
    signer: SignerOptions,
    output: Output,
) -> None:
    """Start unbonding stake, or withdraw unbonded stake.

    Example: hydra-node unstake "100 HYDRA" ; later: hydra-node unstake
    """
    chosen = Role[role.upper()]
    wei = positive_amount(amount) if amount else 0
    client = signer.client()
    if wei:
        with waiting_for("the chain"):
            _require_unallocated(client, chosen, wei)
            ready = client.stakes.request_withdraw(chosen, wei).event(WithdrawRequested).ready_at
        then = f"hydra-node unstake --role {role} --wallet {signer.wallet}"
        text = f"{format_hydra(wei, 'exact')} can be withdrawn from {format_timestamp(ready)}; then run: {then}"
        output.event("unstaking", text, role=role, amount_wei=wei, ready_at=ready)
        return
    with waiting_for("the chain"):
        paid = client.stakes.withdraw(chosen).event(Withdrawn).amount
    output.event("withdrawn", f"{format_hydra(paid)} withdrawn", role=role, amount_wei=paid)


def _require_unallocated(client: ChainClient, role: Role, wei: int) -> None:
    """Release the stake and bonds that can be. Raises InvalidOptionError if less than `wei` is then free."""
    from hydra_node.chain.contracts.lifecycle import advance
    from hydra_node.jobs.registration import release_ended

    client.history.refresh()
    for job in {event.job_id for event in client.history.find(Allocated, role=role, operator=client.address)}:
        advance(client, job)
    client.history.refresh()
    release_ended(client)
    account = client.stakes.account_of(role, client.address)
    free = account.active - account.allocated
    if wei > free:
        raise InvalidOptionError(
            f"of {format_hydra(account.active)} staked, {format_hydra(account.allocated)} is allocated to running jobs",
            expected=f"at most {format_hydra(free)} to unbond",
            remedy="wait until they end, or before training begins, see: hydra-node job leave --help"
            if account.allocated
            else "",
        )


def transfer(
    amount: AmountArgument,
    to: Annotated[str, typer.Option("--to", help="Recipient: a local wallet name or an address.")],
    signer: SignerOptions,
    output: InteractiveOutput,
) -> None:
    """Send tokens to another account.

    Example: hydra-node transfer "5 HYDRA" --to friend
    """
    wei = positive_amount(amount)
    receiver = signer.address_of(to)
    client = signer.client()
    require_tokens(client, wei)
    output.confirm(f"Send {format_hydra(wei, 'exact')} from {client.address} to {receiver}?")
    with waiting_for("the chain"):
        client.token.transfer(receiver, wei)
    output.event("sent", f"{format_hydra(wei, 'exact')} sent to {receiver}", address=receiver, amount_wei=wei)


def balance(account: AccountOptions, swarm: SwarmOptions, output: Output) -> None:
    """Show balances, stakes and claimable rewards. No password is required.

    Example: hydra-node balance --wallet me
    """
    from hydra_node.campaigns.claims import Rewards, claimable, latest_evidence

    address = account.address()
    client = account.reader()
    fields: dict[str, Any] = {"address": address, "tokens_wei": client.token.balance_of(address)}
    fields["gas_wei"] = client.rpc.balance_of(address)
    stakes = {role.name.lower(): client.stakes.account_of(role, address) for role in Role}
    for name, part in (("stake_wei", "active"), ("allocated_wei", "allocated"), ("thawing_wei", "thawing")):
        fields[name] = {role: getattr(each, part) for role, each in stakes.items()}
    lines = [f"{address}: {format_hydra(fields['tokens_wei'])}, and {format_coin(fields['gas_wei'])} for gas"]
    for role, each in stakes.items():
        if each.active:
            lines.append(f"{format_hydra(each.active)} staked as {role}, {format_hydra(each.allocated)} of it in jobs")
        if each.thawing:
            lines.append(format_withdrawal(role, account.wallet, each.thawing, each.ready_at, chain_time(client.rpc)))
    client.history.refresh()
    owed = client.escrow.owed(address)
    documents = latest_evidence(client.history)
    fields["pending"] = _pending_results(client, address)
    lines += [each["message"] for each in fields["pending"]]

    async def main() -> None:
        found = Rewards({}, ())
        if documents:
            async with swarm.ephemeral_host(client) as host:
                found = await claimable(client, host.ipfs, address, documents)
        fields["claimable_wei"] = sum(found.amounts.values()) + owed
        fields["unreadable_jobs"] = list(found.unreadable)
        if fields["claimable_wei"]:
            lines.append(
                f"{format_hydra(fields['claimable_wei'])} to claim: hydra-node claim --wallet {account.wallet}"
            )
        if found.unreadable:
            lines.append(f"{_fetch_failure(client, found.unreadable)}; try again in a minute")
        output.event("balance", "\n".join(lines), **fields)

    session.run(main())


def format_withdrawal(role: str, wallet: str, amount: int, ready_at: int, now: int) -> str:
    """Describe a pending stake withdrawal at chain time `now`."""
    if now < ready_at:
        return f"{format_hydra(amount)} unbonding as {role} until {format_timestamp(ready_at)}"
    return f"{format_hydra(amount)} to withdraw: hydra-node unstake --role {role} --wallet {wallet}"


def claim(signer: SignerOptions, swarm: SwarmOptions, output: Output) -> None:
    """Claim your rewards, fees and refunds, and release the stake and bonds that jobs no longer need.

    Example: hydra-node claim --wallet me
    """
    from hydra_node.campaigns.claims import claim_everything
    from hydra_node.chain.contracts import actions

    client = signer.client()

    async def main() -> None:
        # Use an ephemeral peer, because this wallet's own node may be running.
        async with swarm.ephemeral_host(client) as host:
            with waiting_for("the chain"):
                paid = await claim_everything(client, host.ipfs)
        for job, amount in paid.amounts.items():
            text = f"{job_name(client, job)}: {format_hydra(amount)}"
            output.event("claimed", text, job=job, amount_wei=amount)
        collected = await asyncio.to_thread(actions.collect, client)
        if collected:
            output.event("collected", f"{format_hydra(collected)} in fees, refunds and bonds", amount_wei=collected)
        released = await asyncio.to_thread(_release_stake, client)
        if released:
            output.event("released", f"{format_hydra(released)} of stake is free again", amount_wei=released)
        for each in await asyncio.to_thread(_pending_results, client, client.address):
            output.event("pending", each["message"], **each)
        if paid.unreadable:
            raise RewardsUnreadableError(_fetch_failure(client, paid.unreadable), remedy="claim again in a minute")
        if not (paid.amounts or collected or released):
            output.event("nothing_to_claim", "nothing to claim")

    session.run(main())


def _release_stake(client: ChainClient) -> int:
    """Release the stake of finished jobs and the bonds of judged accusations, and return their sum in wei."""
    from hydra_node.jobs.registration import release_ended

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
        if end := client.settlements.round(job).appeal_end:
            name = job_name(client, job)
            message = f"{name}: a result becomes claimable at {format_timestamp(end)}, or when its appeals end"
            pending.append({"job": job, "final_at": end, "message": message})
    return pending


def _fetch_failure(client: ChainClient, jobs: Sequence[int]) -> str:
    names = ", ".join(job_name(client, job) for job in jobs)
    return f"cannot fetch the rewards of {names}: no peer provided the reward document"

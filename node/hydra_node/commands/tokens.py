"""`hydra-node stake | unstake | claim | transfer | balance`: tokens of one account."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from hydra_node.chain.amounts import format_coin, format_hydra
from hydra_node.console.confirm import confirm
from hydra_node.console.options import (
    BootstrapOption,
    DeploymentOption,
    InvalidOptionError,
    JsonOption,
    KeystoreOption,
    PasswordFileOption,
    RpcOption,
    WalletOption,
    YesOption,
    account_address,
    positive_amount,
    require_tokens,
)
from hydra_node.console.output import Output
from hydra_node.console.progress import waiting_for
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.chain.enums import Role

RoleOption = Annotated[str, typer.Option("--role", help="What the stake is for: trainer or validator.")]
AmountArgument = Annotated[str, typer.Argument(help='An amount, such as "100 HYDRA".')]


class RewardsUnreadableError(HydraError):
    """There may be more to claim, in documents that nobody serves now."""


def stake(
    amount: AmountArgument,
    role: RoleOption = "trainer",
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Lock tokens as a guarantee of honest work.

    Example: hydra-node stake "100 HYDRA" --role trainer
    """
    from hydra_node.chain.contracts import actions

    wei = positive_amount(amount)
    chosen = role_of(role)
    client = _client(rpc, deployment, keystore, wallet, password_file)
    require_tokens(client, wei)
    confirm(f"Stake {format_hydra(wei)} as {role} from {client.address}?", yes=yes, as_json=as_json)
    with waiting_for("the chain"):
        actions.stake(client, chosen, wei)
        staked = client.stakes.stake_of(chosen, client.address)
    Output(as_json).event(
        "staked", f"{format_hydra(staked)} now at stake as {role}", role=role, amount_wei=wei, stake_wei=staked
    )


def unstake(
    amount: Annotated[str, typer.Argument(help="Amount to withdraw; without it, finish a withdrawal.")] = "",
    role: RoleOption = "trainer",
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    as_json: JsonOption = False,
) -> None:
    """Begin to withdraw stake, or finish once it has thawed.

    Example: hydra-node unstake "100 HYDRA" ; later: hydra-node unstake
    """
    from hydra_node.chain.rpc.clock import moment

    chosen = role_of(role)
    wei = positive_amount(amount) if amount else 0
    client = _client(rpc, deployment, keystore, wallet, password_file)
    output = Output(as_json)
    if wei:
        with waiting_for("the chain"):
            event = client.stakes.request_withdraw(chosen, wei).event("WithdrawRequested")
        # A job or a round that the stake still answers for can hold it longer than it thaws.
        ready = max(int(event.args["readyAt"]), client.stakes.locked_until(chosen, client.address))
        then = f"hydra-node unstake --role {role} --wallet {wallet}"
        text = f"{format_hydra(wei)} can be withdrawn from {moment(ready)}; then run: {then}"
        output.event("unstaking", text, role=role, amount_wei=wei, ready_at=ready)
        return
    with waiting_for("the chain"):
        paid = int(client.stakes.withdraw(chosen).event("Withdrawn").args["amount"])
    output.event("withdrawn", f"{format_hydra(paid)} withdrawn", role=role, amount_wei=paid)


def transfer(
    amount: AmountArgument,
    to: Annotated[str, typer.Option("--to", help="Who gets it: an address, or the name of a wallet here.")],
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Send tokens to another account.

    Example: hydra-node transfer "5 HYDRA" --to friend
    """
    wei = positive_amount(amount)
    receiver = account_address(keystore, to)
    client = _client(rpc, deployment, keystore, wallet, password_file)
    require_tokens(client, wei)
    confirm(f"Send {format_hydra(wei)} from {client.address} to {receiver}?", yes=yes, as_json=as_json)
    with waiting_for("the chain"):
        client.token.transfer(receiver, wei)
    Output(as_json).event("sent", f"{format_hydra(wei)} sent to {receiver}", address=receiver, amount_wei=wei)


def balance(
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Show an account's tokens, stakes and what it can claim. Needs no password.

    Example: hydra-node balance --wallet me
    """
    from hydra_node.campaigns.claims import Rewards, claimable, newest_documents
    from hydra_node.chain.enums import Role
    from hydra_node.chain.rpc.clock import chain_time
    from hydra_node.console import session
    from hydra_node.console.jobs import visiting_host
    from hydra_node.console.options import wallet_address

    address = wallet_address(keystore, wallet)
    client = session.chain(rpc, deployment)
    facts: dict[str, Any] = {"address": address, "tokens_wei": client.token.balance_of(address)}
    facts["gas_wei"] = int(client.rpc.request("eth_getBalance", address, "latest"), 16)
    facts["stake_wei"] = {role.name.lower(): client.stakes.stake_of(role, address) for role in Role}
    thawing = {role.name.lower(): client.stakes.thawing_of(role, address) for role in Role}
    locked = {role.name.lower(): client.stakes.locked_until(role, address) for role in Role}
    facts["thawing_wei"] = {role: amount for role, (amount, _ready_at) in thawing.items()}
    lines = [f"{address}: {format_hydra(facts['tokens_wei'])}, and {format_coin(facts['gas_wei'])} for gas"]
    lines += [f"{format_hydra(amount)} at stake as {role}" for role, amount in facts["stake_wei"].items() if amount]
    now = chain_time(client.rpc)
    lines += [
        leaving(role, wallet, amount, max(ready_at, locked[role]), now)
        for role, (amount, ready_at) in thawing.items()
        if amount
    ]

    history = client.history
    history.refresh()
    documents = newest_documents(history)

    async def main() -> None:
        found = Rewards({}, ())
        if documents:
            async with visiting_host(bootstrap, client) as host:
                found = await claimable(client, host.ipfs, address, documents)
        facts["claimable_wei"] = sum(found.amounts.values())
        facts["unreadable_jobs"] = list(found.unreadable)
        if facts["claimable_wei"]:
            lines.append(f"{format_hydra(facts['claimable_wei'])} to claim: hydra-node claim --wallet {wallet}")
        if found.unreadable:
            lines.append(f"{unreadable(client, found.unreadable)}; try again in a minute")
        Output(as_json).event("balance", "\n".join(lines), **facts)

    session.run(main())


def leaving(role: str, wallet: str, amount: int, ready_at: int, now: int) -> str:
    """How a withdrawal of stake stands at chain time `now`."""
    from hydra_node.chain.rpc.clock import moment

    if now < ready_at:
        return f"{format_hydra(amount)} thawing as {role} until {moment(ready_at)}"
    return f"{format_hydra(amount)} to withdraw: hydra-node unstake --role {role} --wallet {wallet}"


def claim(
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    bootstrap: BootstrapOption = [],
    as_json: JsonOption = False,
) -> None:
    """Claim everything this wallet has earned, in every campaign and job.

    Example: hydra-node claim --wallet me
    """
    from hydra_node.campaigns.claims import claim_everything
    from hydra_node.chain.contracts.phases import name_of
    from hydra_node.console import session
    from hydra_node.console.jobs import visiting_host

    client = _client(rpc, deployment, keystore, wallet, password_file)

    async def main() -> None:
        # Not as this wallet's own node, which may be running.
        async with visiting_host(bootstrap, client) as host:
            with waiting_for("the chain"):
                paid = await claim_everything(client, host.ipfs)
        for job, amount in paid.amounts.items():
            text = f"{name_of(client.escrow.job(job).kind, job)}: {format_hydra(amount)}"
            Output(as_json).event("claimed", text, job=job, amount_wei=amount)
        if paid.unreadable:
            raise RewardsUnreadableError(unreadable(client, paid.unreadable), remedy="claim again in a minute")
        if not paid.amounts:
            Output(as_json).event("nothing_to_claim", "nothing to claim")

    session.run(main())


def unreadable(client: ChainClient, jobs: Sequence[int]) -> str:
    """That the documents of these jobs are out of reach."""
    from hydra_node.chain.contracts.phases import name_of

    names = ", ".join(name_of(client.escrow.job(job).kind, job) for job in jobs)
    return f"the rewards of {names} cannot be read now, because no peer has answered with them"


def role_of(name: str) -> Role:
    """The role of that name. Raises InvalidOptionError."""
    from hydra_node.chain.enums import Role

    try:
        return Role[name.upper()]
    except KeyError:
        raise InvalidOptionError(f"{name!r} is no role", expected="trainer or validator") from None


def _client(
    rpc: str, deployment: Path | None, keystore: Path | None, wallet: str, password_file: Path | None
) -> ChainClient:
    from hydra_node.console import session

    return session.chain(rpc, deployment, keystore=keystore, wallet=wallet, password_file=password_file)

"""`hydra-node invite` and `join`: pass a network's settings to another machine."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.chain.amounts import format_coin
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.wallet.password import read_password
from hydra_node.cli.console import session, settings
from hydra_node.cli.console.account_options import ChainOptions, UnlockOptions
from hydra_node.cli.console.node_options import BootstrapOption
from hydra_node.cli.console.options import InvalidOptionError, default_devnet, home
from hydra_node.cli.console.output import InteractiveOutput, Output
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.rpc.client import Rpc


class AlreadyConfiguredError(HydraError):
    """This machine is set up for another network."""


class NotFundedError(HydraError):
    """The settings are saved, but the devnet's faucet has not funded the wallet."""


def invite(
    public_rpc: Annotated[
        str, typer.Option("--public-rpc", help="JSON-RPC URL to put in the link, with any API key that it contains.")
    ] = "",
    *,
    chain: ChainOptions,
    bootstrap: BootstrapOption = [],
    output: Output,
) -> None:
    """Print a link with which others can join this network.

    The link holds the deployment and bootstrap peers. Your RPC URL is included only if it is a bare IP address
    and port, which cannot contain an API key.

    Example: hydra-node invite
    """
    from hydra_node.cli.console.join_link import JoinLink, shareable_url
    from hydra_node.devnet import services

    client = chain.reader()
    url = public_rpc or (shareable_url(chain.rpc) if chain.rpc else services.gateway(default_devnet()).address())
    if url is None:
        raise InvalidOptionError(
            "this devnet is not shared", remedy="run, with this machine's address: hydra-node devnet up --share IP"
        )
    link = JoinLink(url, client.deployment, tuple(session.bootstrap(bootstrap))).encode()
    JoinLink.parse(link)
    if not url:
        typer.echo("your RPC URL is left out: others must join with --rpc URL, unless you pass --public-rpc", err=True)
    output.event("invite", link, link=link)


def join(
    link: Annotated[str, typer.Argument(help="The link that `hydra-node invite` printed.")],
    rpc: Annotated[str, typer.Option("--rpc", help="Your own JSON-RPC URL, to use instead of the link's.")] = "",
    replace: Annotated[bool, typer.Option("--replace", help="Replace the settings of another network.")] = False,
    *,
    account: UnlockOptions,
    output: InteractiveOutput,
) -> None:
    """Join a network from a link.

    Verifies the contracts, saves the settings, creates a wallet if there is none and, on a devnet, requests test funds.

    Example: hydra-node join hydra://join/LINK
    """
    from hydra_node.chain.contracts.client import ChainClient, open_endpoint
    from hydra_node.chain.contracts.verification import trusted_parties, verify
    from hydra_node.cli.console.join_link import JoinLink
    from hydra_node.protocol.campaigns.terms import usual_stake

    offered, wallet = JoinLink.parse(link), account.wallet
    deployment, chain_id = offered.deployment, offered.deployment.chain_id
    if not (url := rpc or offered.rpc):
        raise InvalidOptionError("the link has no RPC endpoint", remedy=f"pass --rpc URL, for chain {chain_id}")
    # Named by its content, so that no link can overwrite the file of another network.
    file = home().absolute() / "networks" / f"{hashlib.sha256(deployment.model_dump_json().encode()).hexdigest()}.json"
    wanted = {"rpc": url, "deployment": str(file), "bootstrap": " ".join(offered.peers) or None}
    _check_settings(wanted, replace=replace)
    store = account.wallets()
    address = next((entry.address for entry in store.list() if entry.name == wallet), None)
    if address is None:
        store.check_free(wallet)
    if not rpc and chain_id not in LOCAL_CHAINS:
        output.note("warning: a dishonest endpoint can make you sign away real funds; pass your own with --rpc")
    chain = open_endpoint(url, deployment, session.accounts_dir())
    verify(chain, deployment)
    trusted = trusted_parties(ChainClient(chain, deployment))
    output.note("\n- ".join(["The contracts are this release's, and nobody else controls them. You trust:", *trusted]))
    using = f"{'your existing' if address else 'a new'} wallet {wallet!r}"
    output.confirm(f"Join chain {chain_id} through {chain.name} with {using}?")
    address = address or store.new(wallet, read_password(account.password_file, confirm=True)).address
    deployment.save(file)
    settings.update(wanted)
    refusal = _request_funds(chain, address) if chain_id in LOCAL_CHAINS else ""
    client = ChainClient(chain, deployment)
    tokens = client.token.balance_of(address)
    gas = chain.balance_of(address)
    if chain_id in LOCAL_CHAINS and not (gas and (tokens or not refusal)):
        raise NotFundedError(
            f"joined chain {chain_id}, but {wallet} has no funds ({refusal or 'the faucet tries once a day'})",
            remedy=f"ask the operator to run: hydra-node devnet fund {address}",
        )
    stake = client.currency.format(usual_stake(client), "up")
    text = (
        f"joined chain {chain_id}; {wallet} ({address}) has {client.currency.format(tokens)}, "
        f"and {format_coin(gas)} for gas\n"
        f'to train: hydra-node stake-and-train --stake "{stake}" --wallet {wallet}'
    )
    output.event("joined", text, chain_id=chain_id, wallet=wallet, address=address, tokens_wei=tokens, gas_wei=gas)


def _check_settings(wanted: Mapping[str, str | None], *, replace: bool) -> None:
    """Raise AlreadyConfiguredError if the settings would have no effect, or displace others without `replace`."""
    saved = settings.load()
    for name, value in wanted.items():
        variable = settings.SETTINGS[name].variable
        if (os.environ.get(variable) or None) not in (None, value, saved.get(name)):
            raise AlreadyConfiguredError(f"{variable} would override the link", remedy="unset it")
    if replace:
        return
    if differing := [name for name, value in wanted.items() if saved.get(name, value) != value]:
        raise AlreadyConfiguredError(
            f"{settings.config_file()} has other settings for {', '.join(differing)}",
            remedy="pass --replace to overwrite them, or use another HYDRA_HOME",
        )
    if "rpc" not in saved and session.read_devnet():
        raise AlreadyConfiguredError(
            "commands here use the local devnet", remedy="pass --replace to use the link's network instead"
        )


def _request_funds(chain: Rpc, address: str) -> str:
    """Ask the devnet's faucet for funds, and return the reason if it fails."""
    from hydra_node.chain.rpc.errors import RpcError
    from hydra_node.devnet import faucet

    try:
        chain.request(faucet.METHOD, address)
    except RpcError as error:
        return " ".join(error.message.split())[:300]
    return ""

"""`hydra-node deploy`, `invite` and `join`: start a network, and pass its settings to other machines."""

import hashlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Literal

import typer

from hydra_node.chain.amounts import format_coin
from hydra_node.chain.contracts.client import ChainClient, open_endpoint
from hydra_node.chain.contracts.deploy import Parameters, check_parameters
from hydra_node.chain.contracts.deploy import deploy as send
from hydra_node.chain.contracts.erc20 import read_currency
from hydra_node.chain.contracts.verification import trusted_parties, verify
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError
from hydra_node.chain.tx.sender import Sender
from hydra_node.cli.console.client_options import (
    BootstrapOption,
    ChainOptions,
    RpcOption,
    UnlockOptions,
    open_client,
)
from hydra_node.cli.console.output import InteractiveOutput, Output
from hydra_node.client import config as settings
from hydra_node.client.join_link import JoinLink, shareable_url
from hydra_node.client.session import Session
from hydra_node.devnet import faucet, network_file, services
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.events import Busy
from hydra_node.protocol.campaigns.terms import usual_stake

DEPLOY_TIMEOUT = 900.0
"""Generous, because a public chain may spread the transactions over several blocks."""


def deploy(
    out: Annotated[Path, typer.Argument(help="Deployment file to write. Every participant needs a copy.")],
    profile: Annotated[
        Literal["public", "testnet", "devnet"] | None,
        typer.Option(help="Delays of days, minutes or seconds. Default: public, but devnet on a local chain."),
    ] = None,
    overrides: Annotated[
        list[str], typer.Option("--set", metavar="NAME=VALUE", help="Override a parameter, in seconds, bytes or wei.")
    ] = [],
    token: Annotated[str, typer.Option(help="Address of an existing ERC-20, such as USDC, for stakes and pay.")] = "",
    *,
    wallet: UnlockOptions,
    rpc: RpcOption = "",
    output: InteractiveOutput,
) -> None:
    """Deploy the Hydra contracts to a chain.

    Without --token, your wallet receives all of a new token. The contracts are immutable, even for the deployer.

    Example: hydra-node deploy sepolia.json --rpc https://... --profile testnet --set max_memory_bytes=16000000000
    """
    if out.exists():
        raise HydraError(
            f"{out} already exists", remedy="choose another path: this file may be the only record of a deployment"
        )
    changed = _parse_overrides(overrides, token)
    session = open_client(output, wallet, rpc=rpc).session
    signer = session.unlock()
    chain = Rpc(session.endpoint())
    local = chain.chain_id in LOCAL_CHAINS
    profile = profile or ("devnet" if local else "public")
    if profile != "devnet":
        chain.treat_as_hosted()
    parameters = Parameters(profile, **changed)
    sender = Sender(chain, signer, session.accounts_folder, max_fee=session.max_fee)
    check_parameters(chain, signer.address, parameters)
    if not local and not parameters.values(signer.address)["drand_key"]:
        output.note("warning: without drand, this chain's block producers can choose committees")
    money = "a new token, HYDRA"
    if parameters.token:
        money = f"{read_currency(chain, parameters.token).symbol} at {parameters.token}"
    output.confirm(f"Deploy the {profile} profile on chain {chain.chain_id} from {signer.address}, paying in {money}?")
    output.report(Busy("waiting for the chain"))
    deployment = send(chain, sender, out, parameters, timeout=DEPLOY_TIMEOUT)
    text = f"deployed {len(deployment.addresses)} contracts to chain {chain.chain_id}, paying in {money}; "
    text += f"to use them, run: hydra-node config set deployment {out}"
    output.event("deployed", text, chain_id=chain.chain_id, contracts=deployment.addresses, path=str(out))


def _parse_overrides(overrides: list[str], token: str) -> dict[str, str]:
    """Return the parameters of `--set` and `--token` by name. Raises InvalidOptionError if one has two values."""
    changed = {"token": token} if token else {}
    for override in overrides:
        name, _, value = override.partition("=")
        if changed.setdefault(name, value) != value:
            raise InvalidOptionError(f"the parameter {name} is set more than once", remedy="remove one --set")
    return changed


def invite(
    public_rpc: Annotated[str, typer.Option(help="JSON-RPC URL to put in the link, even with an API key.")] = "",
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
    session = open_client(output, chain, bootstrap=bootstrap).session
    client = session.reader
    rpc = session.config.rpc
    url = public_rpc or (shareable_url(rpc) if rpc else services.proxy(session.devnet_folder).address())
    if url is None:
        raise InvalidOptionError(
            "this devnet is not shared", remedy="run, with this machine's address: hydra-node devnet up --share IP"
        )
    link = JoinLink(url, client.deployment, tuple(session.bootstrap())).encode()
    JoinLink.parse(link)
    if not url:
        typer.echo("your RPC URL is left out: others must join with --rpc URL, unless you pass --public-rpc", err=True)
    output.event("invite", link, link=link)


def join(
    link: Annotated[str, typer.Argument(help="The link that `hydra-node invite` printed.")],
    rpc: Annotated[str, typer.Option(help="Your own JSON-RPC URL, to use instead of the link's.")] = "",
    replace: Annotated[bool, typer.Option("--replace", help="Replace the settings of another network.")] = False,
    *,
    account: UnlockOptions,
    output: InteractiveOutput,
) -> None:
    """Join a network from a link.

    Verifies the contracts, saves the settings, creates a wallet if there is none and, on a devnet, requests test funds.

    Example: hydra-node join hydra://join/LINK
    """
    offered = JoinLink.parse(link)
    session = open_client(output, account).session
    wallet = session.wallet_name
    deployment = offered.deployment
    chain_id = offered.deployment.chain_id
    url = rpc or offered.rpc
    if not url:
        raise InvalidOptionError("the link has no RPC endpoint", remedy=f"pass --rpc URL, for chain {chain_id}")
    # Named by its content, so that no link can overwrite the file of another network.
    digest = hashlib.sha256(deployment.to_json()).hexdigest()
    file = session.config.home / "networks" / f"{digest}.json"
    wanted = {"rpc": url, "deployment": str(file), "bootstrap": " ".join(offered.peers) or None}
    _check_settings(session, wanted, replace=replace)
    store = session.wallets
    address = next((entry.address for entry in store.list() if entry.name == wallet), None)
    if address is None:
        store.check_free(wallet)
    if not rpc and chain_id not in LOCAL_CHAINS:
        output.note("warning: a dishonest endpoint can make you sign away real funds; pass your own with --rpc")
    chain = open_endpoint(url, deployment, session.accounts_folder)
    verify(chain, deployment)
    trusted = trusted_parties(ChainClient(chain, deployment))
    output.note("\n- ".join(["The contracts are this release's, and nobody else controls them. You trust:", *trusted]))
    using = f"{'your existing' if address else 'a new'} wallet {wallet!r}"
    output.confirm(f"Join chain {chain_id} through {chain.name} with {using}?")
    address = address or store.new(wallet, session.password(is_new=True)).address
    deployment.save(file)
    settings.update(wanted)
    _fund_and_report(ChainClient(chain, deployment), wallet, address, output)


def _fund_and_report(client: ChainClient, wallet: str, address: str, output: Output) -> None:
    """Draw from a devnet's faucet, and tell the newcomer its balance. Raises HydraError."""
    chain_id = client.deployment.chain_id
    refusal = ""
    if chain_id in LOCAL_CHAINS:
        try:
            client.rpc.request(faucet.METHOD, address)
        except RpcError as error:
            refusal = " ".join(error.message.split())[:300]
    tokens = client.token.balance_of(address)
    gas = client.rpc.balance_of(address)
    if chain_id in LOCAL_CHAINS and not (gas and (tokens or not refusal)):
        raise HydraError(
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


def _check_settings(session: Session, wanted: Mapping[str, str | None], *, replace: bool) -> None:
    """Raise HydraError if the settings would have no effect, or displace others without `replace`."""
    saved = settings.saved()
    for name, value in wanted.items():
        variable = settings.variable_of(name)
        if (os.environ.get(variable) or None) not in (None, value, saved.get(name)):
            raise HydraError(f"{variable} would override the link", remedy="unset it")
    if replace:
        return
    differing = [name for name, value in wanted.items() if saved.get(name, value) != value]
    if differing:
        raise HydraError(
            f"{settings.config_file()} has other settings for {', '.join(differing)}",
            remedy="pass --replace to overwrite them, or use another HYDRA_HOME",
        )
    if "rpc" not in saved and network_file.read(session.devnet_folder):
        raise HydraError(
            "commands here use the local devnet", remedy="pass --replace to use the link's network instead"
        )

"""Start a network, and pass its settings to other machines."""

import dataclasses
import os
from collections.abc import Mapping
from pathlib import Path

from eth_utils.address import to_checksum_address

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
from hydra_node.devnet import faucet, network_file, services
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.events import Busy, Deployed, NetworkJoined
from hydra_node.protocol.terms import usual_stake
from hydra_node.roles.participant.join_link import JoinLink
from hydra_node.session import config as settings
from hydra_node.session.session import Session
from hydra_node.system import terminal

DEPLOY_TIMEOUT = 900.0
"""Generous, because a public chain may spread the transactions over several blocks."""


def deploy(session: Session, out: Path, profile: str | None, changed: Mapping[str, str]) -> Deployed:
    if out.exists():
        raise HydraError(
            f"{out} already exists", remedy="choose another path: this file may be the only record of a deployment"
        )
    wallet = session.unlock()
    chain = Rpc(session.endpoint())
    local = chain.chain_id in LOCAL_CHAINS
    profile = profile or ("devnet" if local else "public")
    if profile != "devnet":
        chain.treat_as_public()
    parameters = Parameters(profile, **changed)
    sender = Sender(chain, wallet, session.accounts_folder, max_fee=session.max_fee)
    check_parameters(chain, sender.address, parameters)
    if not local and not parameters.values(sender.address)["drand_key"]:
        session.note("warning: without drand, this chain's block producers can choose committees")
    money = "a new token, HYDRA"
    if parameters.token:
        money = f"{read_currency(chain, parameters.token).symbol} at {parameters.token}"
    session.confirm(f"Deploy the {profile} profile on chain {chain.chain_id} from {sender.address}, paying in {money}?")
    session.report(Busy("waiting for the chain"))
    deployment = send(chain, sender, out, parameters, timeout=DEPLOY_TIMEOUT)
    text = f"deployed {len(deployment.addresses)} contracts to chain {chain.chain_id}, paying in {money}; "
    text += f"to use them, run: hydra-node config set deployment {terminal.quote(out)}"
    deployed = Deployed(text, chain.chain_id, dict(deployment.addresses), str(out))
    session.report(deployed)
    return deployed


def invite(session: Session) -> str:
    client = session.reader
    url: str | None = ""
    if session.host_key is not None:
        url = session.config.rpc
    elif not session.config.rpc:
        url = services.proxy(session.devnet_folder).address()
    if url is None:
        raise InvalidOptionError(
            "this devnet is not shared", remedy="run, with this machine's address: hydra-node devnet up --share IP"
        )
    link = JoinLink(url, client.deployment, tuple(session.bootstrap())).encode()
    JoinLink.parse(link)  # a link that others would refuse must fail here
    return link


def join(session: Session, link: str, rpc: str, *, replace: bool) -> NetworkJoined:
    client = adopt(session, link, rpc, replace=replace)
    joined = _draw_funds(client, session.wallet_name, session.address)
    session.report(joined)
    return joined


def adopt(session: Session, link: str, rpc: str, *, replace: bool) -> ChainClient:
    """Verify a link's network, save its settings, create the wallet if there is none, and return a connection."""
    offered = JoinLink.parse(link)
    wallet = session.wallet_name
    deployment = offered.deployment
    chain_id = offered.deployment.chain_id
    url = _choose_endpoint(offered, rpc)
    # Named by its content, so that no link can overwrite the file of another network.
    file = session.networks_folder / f"{deployment.fingerprint}.json"
    wanted = {"rpc": url, "deployment": str(file), "bootstrap": " ".join(offered.peers) or None}
    enters_public_network = not offered.rpc and session.config.deployment != file
    if enters_public_network:
        wanted["wallet"] = wallet  # or the next command would sign here with the former default wallet
    _check_settings(session, wanted, replace=replace)
    store = session.wallets
    is_new = not session.has_wallet
    if is_new:
        store.check_free(wallet)
    chain = open_endpoint(url, deployment, session.accounts_folder)
    verify(chain, deployment)
    if enters_public_network and not is_new:
        _require_unused_wallet(session, chain)
    client = ChainClient(chain, deployment)
    session.note(_describe_trust(client))
    using = f"{'a new' if is_new else 'your existing'} wallet {wallet!r}"
    session.confirm(f"Join chain {chain_id} through {chain.name} with {using}?")
    created = store.new(wallet, session.password(is_new=True)) if is_new else None
    deployment.save(file)
    settings.update(wanted, session.config.home)
    session.reconfigure(dataclasses.replace(session.config, rpc=url, deployment=file, bootstrap=offered.peers))
    if created is not None:
        session.record_address(created)
    if session.host_key is not None:
        session.note(f"on this network only, your address is {session.address}; the wallet's file restores it too")
    return client


def _choose_endpoint(offered: JoinLink, rpc: str) -> str:
    """Return the host's URL, or on a public chain the user's `rpc`. Raises InvalidOptionError."""
    if offered.rpc and rpc:
        raise InvalidOptionError("this network can be reached only through its host", remedy="omit --rpc")
    if not offered.rpc and not rpc:
        raise InvalidOptionError(
            f"you need your own endpoint for chain {offered.deployment.chain_id}",
            remedy="pass --rpc URL; get it from a provider and not from the link's sender, "
            "since a dishonest endpoint can make you sign away your funds",
        )
    return offered.rpc or rpc


def _require_unused_wallet(session: Session, chain: Rpc) -> None:
    """Raise HydraError if the wallet has ether or a history on this chain.

    A network's token and validators decide how many transactions a node sends, so they can burn all of its ether.
    """
    wallet = session.wallet_file
    sent = chain.w3.eth.get_transaction_count(to_checksum_address(wallet.address))
    if sent or chain.balance_of(wallet.address):
        raise HydraError(
            f"the wallet {wallet.name!r} is already in use on chain {chain.chain_id}, "
            "and a hostile network could spend all of its ether on gas",
            remedy="pass --wallet with a new name, and fund that wallet after joining; "
            f"if {wallet.name!r} is only for this network, then run: hydra-node config set wallet {wallet.name}",
        )


def _describe_trust(client: ChainClient) -> str:
    heading = "The contracts are this release's, and nobody else controls them. You trust:"
    if client.rpc.host_key is not None:
        heading = (
            "The host controls this network completely, and its tokens are only credits, whatever their name. "
            "It cannot touch what your wallet holds elsewhere. If its answers are true, you also trust:"
        )
    return "\n- ".join([heading, *trusted_parties(client)])


def ask_faucet(client: ChainClient, address: str) -> str:
    """Request test funds if the chain is a devnet. Return the reason for a refusal, or an empty string."""
    if client.deployment.chain_id in LOCAL_CHAINS:
        try:
            client.rpc.request(faucet.METHOD, address)
        except RpcError as error:
            return " ".join(error.message.split())[:300]
    return ""


def _draw_funds(client: ChainClient, wallet: str, address: str) -> NetworkJoined:
    """Draw from a devnet's faucet, and return the newcomer's balances. Raises HydraError."""
    chain_id = client.deployment.chain_id
    refusal = ask_faucet(client, address)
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
    return NetworkJoined(text, chain_id, wallet, address, tokens, gas)


def _check_settings(session: Session, wanted: Mapping[str, str | None], *, replace: bool) -> None:
    """Raise HydraError if the settings would have no effect, or displace others without `replace`."""
    home = session.config.home
    saved = settings.saved(home)
    for name, value in wanted.items():
        variable = settings.variable_of(name)
        if (os.environ.get(variable) or None) not in (None, value, saved.get(name)):
            raise HydraError(f"{variable} would override the link", remedy="unset it")
    if replace:
        return
    differing = [name for name, value in wanted.items() if saved.get(name, value) != value]
    if differing:
        raise HydraError(
            f"{settings.config_file(home)} has other settings for {', '.join(differing)}",
            remedy="use another HYDRA_HOME, or overwrite them: hydra-node join LINK --replace",
        )
    if "rpc" not in saved and network_file.read(session.devnet_folder):
        raise HydraError(
            "commands here use the local devnet", remedy="to use the link's network: hydra-node join LINK --replace"
        )

"""Deploy a network's contracts, print a link to the network, and join a network from such a link.

There are two kinds of network. One on a *public chain* is reached through the user's own RPC endpoint, and trusts only
its contracts. A *hosted network* has a private chain on one person's computer, and admits members by invitation.
Joining either saves its settings in Hydra's home, so that later commands use it.
"""

import os
from collections.abc import Mapping
from pathlib import Path

from eth_utils.address import to_checksum_address

from hydra_node.chain.amounts import format_coin
from hydra_node.chain.contracts.client import ChainClient, open_endpoint
from hydra_node.chain.contracts.deploy import check_parameters
from hydra_node.chain.contracts.deploy import deploy as send
from hydra_node.chain.contracts.erc20 import read_currency
from hydra_node.chain.contracts.plan import Parameters
from hydra_node.chain.contracts.verification import trusted_parties, verify
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.rpc import hosted_url
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import check_name
from hydra_node.devnet import network_file
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.events import Busy, Deployed, NetworkJoined
from hydra_node.networks import membership
from hydra_node.networks.join_link import InvitationLink, JoinLink, parse_link
from hydra_node.protocol.terms import usual_stake
from hydra_node.session import config as settings
from hydra_node.session.session import Session
from hydra_node.system import terminal
from hydra_node.system.sandbox import confinement

DEPLOY_TIMEOUT = 900.0
"""The seconds to wait for a deployment. A public chain may spread its transactions over many blocks."""


def deploy(session: Session, out: Path, profile: str | None, changed: Mapping[str, str]) -> Deployed:
    """Deploy Hydra's contracts to the session's chain, once the user has agreed, and write their addresses to a file.

    Args:
        session: Provides the chain's endpoint and the wallet that pays for gas.
        out: The deployment file to create.
        profile: The set of default parameters. None means "devnet" on a local chain, and otherwise "public".
        changed: The parameters that differ from the profile, by name.
    """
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
    sender = Sender(chain, wallet, session.accounts_folder, max_fee=session.max_fee if session.config.max_fee else None)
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
    """Return a link with which others can join the session's network on a public chain.

    Raises:
        HydraError: The network is a hosted one, to which only its host can invite, or a local devnet.
    """
    if session.host_key is not None:
        raise HydraError("only the host can invite to this network", remedy="the host runs: hydra-node host invite")
    client = session.reader
    if not session.config.rpc:
        raise InvalidOptionError(
            "a devnet serves only this machine", remedy="to host a network for others, run: hydra-node host start"
        )
    link = JoinLink(client.deployment, tuple(session.bootstrap())).encode()
    JoinLink.parse(link)  # a link that others would refuse must fail here
    return link


def join(session: Session, link: str, rpc: str, *, replace: bool, name: str = "") -> NetworkJoined:
    """Join the network of a link as `configure_network` does, and then report the wallet's funds and the next step."""
    confinement.warn_if_unconfined(session.note)
    client = configure_network(session, link, rpc, replace=replace, name=name)
    joined = _describe_funds(client, session.wallet_name, session.address)
    session.report(joined)
    return joined


def configure_network(session: Session, link: str, rpc: str, *, replace: bool, name: str = "") -> ChainClient:
    """Verify the network that a link names, ask the user, and save its settings so that later commands use it.

    A wallet or key is created if there is none. On a hosted network, the wallet also becomes a member.

    Args:
        session: The session, which is switched to the new network.
        link: A link to a network on a public chain, or a host's invitation.
        rpc: The user's own endpoint for a public chain. It must be empty for a hosted network.
        replace: Whether to overwrite the settings of another network.
        name: What a host should call the new member. Default: the user's login name.

    Returns:
        A read-only connection to the network's contracts.
    """
    offered = parse_link(link)
    check_name(session.wallet_name)
    if isinstance(offered, InvitationLink):
        if rpc:
            raise InvalidOptionError("this network can be reached only through its host", remedy="omit --rpc")
        return _configure_hosted(session, offered, name, replace=replace)
    if name:
        raise InvalidOptionError("only a hosted network knows its members by name", remedy="omit --name")
    if not rpc:
        raise InvalidOptionError(
            f"you need your own endpoint for chain {offered.deployment.chain_id}",
            remedy="pass --rpc URL; get it from a provider and not from the link's sender, "
            "since a dishonest endpoint can make you sign away your funds",
        )
    return _configure_public(session, offered, rpc, replace=replace)


def _configure_public(session: Session, offered: JoinLink, url: str, *, replace: bool) -> ChainClient:
    if not session.has_wallet:
        session.wallets.check_free(session.wallet_name)
    deployment = offered.deployment
    file = _file_of(session, deployment)
    wanted = {"rpc": url, "deployment": str(file), "bootstrap": " ".join(offered.peers) or None}
    is_entering = session.config.deployment != file
    if is_entering:
        wanted["wallet"] = session.wallet_name  # or the next command would sign here with the former default wallet
    _check_settings(session, wanted, replace=replace)
    session.report(Busy("checking the network's contracts"))
    chain = open_endpoint(url, deployment, session.accounts_folder)
    verify(chain, deployment)
    if is_entering and session.has_wallet:
        _require_unused_wallet(session, chain)
    client = ChainClient(chain, deployment)
    heading = "The contracts are this release's, and nobody else controls them. You trust:"
    session.note("\n- ".join([heading, *trusted_parties(client)]))
    wallet = f"{'your existing' if session.has_wallet else 'a new'} wallet {session.wallet_name!r}"
    session.confirm(f"Join chain {deployment.chain_id} through {chain.name} with {wallet}?")
    if not session.has_wallet:
        session.wallets.new(session.wallet_name, session.password(is_new=True))
    deployment.save(file)
    settings.update(wanted, session.config.home)
    session.reconfigure(rpc=url, deployment=file, bootstrap=offered.peers, wallet=session.wallet_name)
    return client


def _configure_hosted(session: Session, offered: InvitationLink, name: str, *, replace: bool) -> ChainClient:
    # A new link to the same host, as after a move, changes only the addresses.
    is_same_host = hosted_url.key_in(settings.saved(session.config.home).get("rpc", "")) == offered.host_key
    check_can_join_host(session, replace=replace or is_same_host)
    name = membership.choose_name(name)
    session.report(Busy("looking for the host"))
    offered = membership.find_host(offered)
    if not is_same_host:
        session.note(membership.TRUST_NOTICE)
    if not (is_same_host and session.wallet_name in session.member_keys(offered.host_key).names()):
        session.confirm(f"Join the network at {offered.addresses[0]} as {name!r}?")
    client = enter_hosted(session, offered, name)
    if wait := membership.describe_wait(session):
        session.note(wait)
    return client


def check_can_join_host(session: Session, *, replace: bool) -> None:
    """Raise HydraError if joining a hosted network would conflict with the user's present settings.

    That is so if an environment variable would override the new settings or, unless `replace` is set, if this home
    already uses another network.
    """
    _check_settings(session, dict.fromkeys(("rpc", "deployment", "bootstrap")), replace=replace)


def enter_hosted(session: Session, offered: InvitationLink, name: str) -> ChainClient:
    """Accept a host's invitation under `name` without asking the user, save the settings, and connect."""
    key = session.member_keys(offered.host_key).create(session.wallet_name)
    session.report(Busy("waiting for the host to admit you"))
    access, client = membership.apply_for_membership(offered, key, name)
    file = _file_of(session, client.deployment)
    client.deployment.save(file)
    wanted = {"rpc": access.url, "deployment": str(file), "bootstrap": None}
    if session.host_key != offered.host_key:
        wanted["wallet"] = session.wallet_name  # or creating a wallet for a public chain could change the default name
    settings.update(wanted, session.config.home)
    session.reconfigure(rpc=access.url, deployment=file, bootstrap=(), wallet=session.wallet_name)
    return client


def _file_of(session: Session, deployment: Deployment) -> Path:
    """Return a path that is named by the content, so that no link can overwrite the file of another network."""
    return session.networks_folder / f"{deployment.fingerprint}.json"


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


def _describe_funds(client: ChainClient, wallet: str, address: str) -> NetworkJoined:
    """Return a newcomer's balances, and how it can go on."""
    chain_id = client.deployment.chain_id
    tokens = client.token.balance_of(address)
    gas = client.rpc.balance_of(address)
    if client.rpc.host_key is None:
        holdings = f"{wallet} ({address}) has {client.currency.format(tokens)}"
        stake = client.currency.format(usual_stake(client), "up")
        text = (
            f"joined chain {chain_id}; {holdings}, and {format_coin(gas)} for gas\n"
            f'to train: hydra-node stake-and-train --stake "{stake}" --wallet {wallet}'
        )
    else:
        text = "joined; to train in the background, run: hydra-node volunteer start"
    return NetworkJoined(text, chain_id, wallet, address, tokens, gas)


def _check_settings(session: Session, wanted: Mapping[str, str | None], *, replace: bool) -> None:
    """Raise HydraError if a variable would override the `wanted` settings or, without `replace`, others exist."""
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

"""Talk to the host of a hosted network: find it, apply for membership with an invitation, and ask about members.

The host may be hostile, so whatever it answers is validated before it is used or shown.
"""

import getpass
import secrets
import unicodedata
from dataclasses import replace

import msgspec

from hydra_node.chain.addresses import parse_address
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.welcome import fetch_deployment
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc import greeting, host_connection
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import NoResponseError, RpcUnavailableError
from hydra_node.chain.rpc.greeting import Application, GreetingReply, HostResources, MemberStanding, NotAMemberError
from hydra_node.chain.rpc.hosted_url import HostAccess, split_address
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.networks.join_link import InvitationLink
from hydra_node.p2p.address import is_in_own_network
from hydra_node.p2p.identity import Identity
from hydra_node.session.session import Session
from hydra_node.system import release
from hydra_node.system.terminal import quote

CONNECT_SECONDS = 6.0
TRUST_NOTICE = """\
The host controls this network completely. Its credits record who gave what, and are not money. The host can:
- read all data and models on it, and see your name, your IP address and when you are online
- see whether this computer trains or why it pauses, and show that to members who may open jobs
- change any credit or result, and remove you
- send this computer jobs if you volunteer it. Only Linux can keep a job away from your files
Other members see your IP address and all models.
What you submit also reaches the campaign's sponsor, confirmed people, and members who train a model on it."""
"""What a user is told about the host's powers before joining a hosted network."""


def is_valid_name(name: str) -> bool:
    """Return whether a member may have this name: short, of letters, digits and a few signs, and no address."""
    has_only_words = all(unicodedata.category(each)[0] in "LMN" or each in " .-_'" for each in name)
    has_valid_ends = name[:1].isalnum() and name == name.strip() and not name.lower().startswith("0x")
    return has_only_words and has_valid_ends and len(name) <= greeting.MAX_NAME_LENGTH


def choose_name(given: str) -> str:
    """Return the name under which to join a hosted network: the `given` one, or else the user's login name.

    Raises:
        InvalidOptionError: The given name is not valid.
    """
    if given:
        if not is_valid_name(given):
            expected = f"up to {greeting.MAX_NAME_LENGTH} letters, digits, spaces, dots and hyphens"
            raise InvalidOptionError(f"invalid --name {given[:80]!r}", expected=expected)
        return given
    try:
        user = getpass.getuser()
    except KeyError, OSError:  # as in a container whose user has no entry
        user = ""
    return user if is_valid_name(user) else "member"


def find_host(link: InvitationLink) -> InvitationLink:
    """Contact the host of an invitation, and return the invitation with the address that has worked in first place.

    The connection uses a throwaway key, so the host learns neither the invitation's secret nor who is asking.

    Raises:
        RpcUnavailableError: The host answers at none of its addresses.
        OtherReleaseError: The host runs another release of Hydra.
    """
    address, reply = _greet(HostAccess(link.host_key, secrets.token_bytes(32), link.addresses))
    if not release.is_compatible(reply.release):
        raise release.mismatch_error("this network", reply.release, owner="the host")
    return replace(link, addresses=host_connection.with_first(link.addresses, address))


def apply_for_membership(link: InvitationLink, wallet: Wallet, name: str) -> tuple[HostAccess, ChainClient]:
    """Present an invitation to its host, so that `wallet` becomes a member called `name`, and receives credits.

    If the wallet is a member already, this does not use the invitation up.

    Returns:
        The credentials for later connections to the host, and a read-only connection to its verified contracts.

    Raises:
        NotAMemberError: The host refuses the invitation.
        InvalidDeploymentError: The host's contracts are not this release's.
        RpcUnavailableError: The host does not answer.
    """
    secret = wallet.derive_secret(f"member/{link.host_key.hex()}")  # so that the key's file restores it
    access = HostAccess(link.host_key, secret, link.addresses)
    member_key = Identity.from_seed(access.secret).public_key
    signature = wallet.for_host(link.host_key).sign_message(greeting.statement(member_key))
    _, reply = _greet(access, Application(link.secret, name, signature))
    if reply.refusal is not None:
        raise NotAMemberError(reply.refusal)

    return access, ChainClient(Rpc(access.url, chain_id=HOSTED_CHAIN), fetch_deployment(access.url))


def require_permission_to_sponsor(session: Session) -> None:
    """Raise HydraError, which says whom to ask, if a host does not let the session's wallet open jobs and campaigns.

    The host enforces this by itself. Asking first spares a member the wait for a plan, a download and an upload.
    """
    if session.host_key is None:
        return
    standing = _fetch_standing(session, session.address)
    if standing.may_sponsor:
        return
    if not standing.name:
        raise NotAMemberError(greeting.Refusal.NOT_A_MEMBER)
    # The user is told to pass this command on, so a hostile host must not be able to put anything else into it.
    name = standing.name if is_valid_name(standing.name) else session.address
    owner = f"the host, {standing.owner}," if is_valid_name(standing.owner) else "the host"
    raise HydraError(
        "only members whom the host allows can open jobs and campaigns on this network",
        remedy=f"ask {owner} to run: hydra-node host allow {quote(name)}",
    )


def describe_wait(session: Session) -> str:
    """Return the sentence that tells a member that its computer waits to be confirmed, or "" if it does not wait."""
    standing = _fetch_standing(session, session.address)
    if standing.is_confirmed:
        return ""
    # As above, a hostile host must not be able to put anything else into the command.
    name = standing.name if is_valid_name(standing.name) else session.address
    return (
        f"This computer trains once the organizer has confirmed it. Ask the organizer to confirm {name} on the People "
        f"page, or to run: hydra-node host confirm {quote(name)}"
    )


def fetch_name(session: Session, account: str) -> str:
    """Ask the host for the name of the member with the address `account`. An unknown one is "a former member"."""
    name = _fetch_standing(session, parse_address(account)).name
    return name if is_valid_name(name) else "a former member"


def _fetch_standing(session: Session, account: str) -> MemberStanding:
    try:
        return msgspec.convert(session.reader.rpc.request(greeting.STANDING, account), MemberStanding)
    except msgspec.ValidationError:
        raise HydraError("the host has not said who its members are", remedy="tell the host") from None


def fetch_host_resources(session: Session) -> HostResources:
    """Ask the host of the session's network how much disk space and memory it can spare for a campaign."""
    try:
        return msgspec.convert(session.reader.rpc.request(greeting.RESOURCES), HostResources)
    except msgspec.ValidationError:
        raise HydraError("the host has not said how much room it has", remedy="tell the host") from None


def _greet(access: HostAccess, application: Application | None = None) -> tuple[str, GreetingReply]:
    """Return the address at which the host has answered, and its answer. Raises RpcUnavailableError."""
    try:
        visit = host_connection.greet_host(access, CONNECT_SECONDS, application)
    except NoResponseError as error:
        raise RpcUnavailableError(f"the host cannot be reached ({error})", remedy=_advise(access)) from None
    visit.connection.close()
    return visit.address, visit.reply


def _advise(access: HostAccess) -> str:
    """Name the likely reason why a host that runs does not answer, and a way out."""
    if access.proxy:
        cause = "check your internet connection. If that works, the host's proxy has stopped, or has a new address"
    elif any(is_in_own_network(split_address(each)[0]) for each in access.addresses):
        cause = (
            "you seem to be in the host's network. If the host runs, its firewall is in the way, or the Wi-Fi keeps "
            "its devices apart (client isolation), as on a campus. Both of you can use a phone's hotspot instead, or "
            "the host can use a tunnel (--public-url)"
        )
    else:
        cause = "check your internet connection. If the host has no open port or tunnel, you must join its Wi-Fi"
    return f"{cause}; the host can see more with: hydra-node host status"

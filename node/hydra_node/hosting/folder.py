"""The folder with all that a hosted network consists of. A copy of it moves the network, even with its jobs.

host.key          the host's peer key, from which the keys of its services and of its owner are derived
settings.json     its `HostOptions`
members.json      members and invitations
people.sqlite     the people who use the page, with their links and keys
translation.json  the page's words, unless they are English
page.pem          the certificate that the host has made for its page, and its key
collections/      what people have given, with all votes and corrections
withdrawn/        what they have withdrawn in the last days, which no backup holds
chains.json       everybody's credits, and the numbers that jobs have had, on this chain and on former ones

No backup has the rest, which a host can do without:

chain/            the chain's database and time
deployment.json   the contracts' addresses
former/           the chains that the host has replaced, which nothing reads
stopped/          which jobs were stopped for a withdrawal, and the models from which new jobs go on
validator/ page/  the homes of the services
run/              logs, locks and the record of the process
"""

import hmac
import re
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec import Meta

from hydra_node.chain.rpc import hosted_url
from hydra_node.chain.rpc.hosted_url import HostAccess
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.p2p.address import is_name, is_unicast_ip, parse_listen
from hydra_node.p2p.identity import Identity
from hydra_node.session.own_host import KEY_FILE, PROCESS_FILE
from hydra_node.system import filesystem
from hydra_node.system.options import COMMON, Flag, Options

if TYPE_CHECKING:
    from hydra_node.collection.folder import Collections


LOOPBACK = "127.0.0.1"
TAB_LEDGERS = "page/nodes/*/*/ledgers/*.sqlite"
"""The files in a host's folder that count what people's browser tabs have trained, one for each chain."""
_PUBLIC_URL = re.compile(r"https://([a-z0-9.-]{1,180})(?::([1-9][0-9]{0,4}))?/?")


@dataclass(frozen=True, kw_only=True)
class HostOptions(Options):
    """The addresses and ports at which a hosted network serves. They are saved for later starts."""

    address: Annotated[str, COMMON] = "auto"
    """DNS name or IP address at which members reach this machine. Default: "auto", which asks the router."""
    port: Annotated[int, Meta(ge=1, le=65535), COMMON] = 8490
    """The one TCP port that members must be able to reach."""
    page_port: Annotated[int, Meta(ge=1, le=65535), COMMON] = 8480
    """Port of the page for phones."""
    public_url: Annotated[str, COMMON] = "none"
    """HTTPS URL of a proxy or tunnel to the page's port, for phones and members. Default: "none"."""
    web: str = "127.0.0.1:0"
    """HOST:PORT of the organizer's page. Default: a free port that only this computer can reach."""
    at_boot: Annotated[bool, Flag("--at-boot/--not-at-boot", common=True)] = True
    """Start the network again after a reboot. This is on for a new network."""

    def _validate(self) -> None:
        if not (is_name(self.address.lower()) or is_unicast_ip(self.address)):
            expected = "a DNS name or an IP address, without a port"
            raise InvalidOptionError(f"invalid --address {self.address[:80]!r}", expected=expected)
        parse_listen(self.web)
        if self.port == self.page_port:
            raise InvalidOptionError("--port and --page-port are the same", remedy="change one of them")
        if self.public_url != "none" and not self.proxy_address:
            raise InvalidOptionError("invalid --public-url", expected="a URL without a path: https://hydra.example.org")

    @property
    def given_host(self) -> str:
        """The DNS name or IP address that the owner has given as `address`, or "" if the host is to find it out."""
        return "" if self.address == "auto" else self.address.lower()

    @property
    def proxy_url(self) -> str:
        """The HTTPS URL of the proxy or tunnel in front of the host, in lower case, or "" if there is none."""
        return "" if self.public_url == "none" else self.public_url.lower()

    @property
    def proxy_address(self) -> str:
        """The host's proxy as invitation links name it, such as "wss:example.org:443", or "" if there is none."""
        match = _PUBLIC_URL.fullmatch(self.proxy_url)
        return f"{hosted_url.PROXY_PREFIX}{match[1]}:{match[2] or 443}" if match else ""


class HostFolder:
    """The directory that holds a hosted network's keys, chain, members and settings, and the paths of those files."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.key_file = path / KEY_FILE
        self.members_file = path / "members.json"
        self.people_file = path / "people.sqlite"
        self.deployment_file = path / "deployment.json"
        self.chain_folder = path / "chain"
        self.chains_file = path / "chains.json"
        self.former_chains = path / "former"
        self.translation_file = path / "translation.json"
        self.run_folder = path / "run"
        self.log_file = self.run_folder / "host.log"
        self.record_file = path / PROCESS_FILE  # the host's process, and why it has failed
        self.forwarding_file = self.run_folder / "forwarding"  # the port to which the page forwards WebSockets
        self.organizer_file = self.run_folder / "organizer.json"  # the organizer's page: its process and secret link

    @property
    def collections(self) -> Collections:
        """What people have given to the network."""
        from hydra_node.collection.folder import Collections  # imports NumPy and Pillow

        return Collections(self.path)

    def exists(self) -> bool:
        """Return whether the directory holds a network."""
        return self.key_file.exists() or self.deployment_file.exists()

    def identity(self) -> Identity:
        """Load the key pair by which members recognize the host. Raises IdentityFileUnusableError."""
        return Identity.load(self.key_file)

    def secret(self, purpose: str) -> bytes:
        """Derive 32 secret bytes for a `purpose`, such as a service's wallet, from the host's key.

        All of a host's secrets are derived in this way, so that the one key file restores them.
        """
        return hmac.digest(self.identity().private_key().private_bytes_raw(), purpose.encode(), "sha256")

    def owner_account(self) -> str:
        """Return the account with which the host's owner joins its network."""
        return Wallet.from_key(self.secret("wallet/owner")).for_host(self.identity().public_key).address

    def access(self, purpose: str) -> HostAccess:
        """Return the address and key with which a part of the host connects to the hosted chain over loopback.

        `purpose` names that part: the operator, or a service such as the validator.
        """
        address = hosted_url.join_address(LOOPBACK, self.options().port)
        return HostAccess(self.identity().public_key, self.secret(f"member/{purpose}"), (address,))

    def options(self) -> HostOptions:
        """Return the saved options, or the defaults. Raises HydraError if their file is damaged."""
        file = self.path / "settings.json"
        try:
            return msgspec.json.decode(filesystem.read_shared(file), type=HostOptions)
        except FileNotFoundError:
            return HostOptions()
        except (msgspec.DecodeError, RecursionError) as error:
            remedy = "delete it, and give your options again to: hydra-node host start"
            raise HydraError(f"{file} is corrupt ({error})", remedy=remedy) from None

    def save_options(self, options: HostOptions) -> None:
        filesystem.write_private(
            filesystem.private_directory(self.path) / "settings.json", msgspec.json.encode(options)
        )

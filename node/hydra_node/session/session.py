"""`Session`, the state that all of a client's operations share: the wallet, the chain connection and the callbacks.

The contracts' bindings are imported with the first connection, which many commands never make.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from hydra_node.chain.addresses import parse_address
from hydra_node.chain.amounts import parse_max_fee
from hydra_node.chain.deployment import Deployment, InvalidDeploymentError
from hydra_node.chain.rpc import hosted_url
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.chain.tx.fees import DEFAULT_MAX_FEE
from hydra_node.chain.wallet.keystore import Wallet, WalletEntry, WalletNotFoundError, WalletStore
from hydra_node.chain.wallet.member_keys import MemberKeys
from hydra_node.chain.wallet.password import Password, read_password
from hydra_node.devnet import network_file
from hydra_node.errors import HydraError
from hydra_node.events import Busy, Listener, Note
from hydra_node.session import own_host
from hydra_node.session.config import Config, read_setting, saved, update
from hydra_node.session.operation import Operation, Work
from hydra_node.session.registry import ProcessRecord
from hydra_node.system import filesystem
from hydra_node.system.release import OtherReleaseError
from hydra_node.system.sandbox.device_names import own_device

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.chain.tx.sender import Sender
    from hydra_node.p2p.admission import Membership
    from hydra_node.p2p.host import Host

log = logging.getLogger(__name__)

DEFAULT_WALLET = "me"
STOPPING_PATIENCE_SECONDS = 3.0
LEDGERS_FOLDER = "ledgers"
"""The folder, within a node's data directory, in which a gateway records its browsers' work and pay."""


class NoNetworkError(HydraError):
    """No network is configured and no devnet is running."""


class Daemon(Protocol):
    """The interface to the background process that serves a wallet's jobs, which `daemon.background` implements.

    The code for sponsors, contributors and trainers uses this protocol. It cannot import `daemon.background` directly,
    because that module imports it in turn.
    """

    def ensure_running(self, session: Session) -> ProcessRecord:
        """Return the record of the wallet's background process.

        If none runs, start one that exits when it has no work.
        """

    async def perform_duties(
        self, session: Session, host: Host, client: ChainClient, account: str, on_idle: Callable[[], None]
    ) -> None:
        """Do what the jobs of `account` need, such as revealing data and claiming rewards, until canceled.

        `on_idle` is called whenever nothing is left to do.
        """


@dataclass(eq=False)
class Session:
    """What a client's operations share: its configuration, its wallet, its chain connections and its user's callbacks.

    The wallet is unlocked, and the chain is contacted, when they are first needed.

    Attributes:
        config: The settings.
        report: Receives every event.
        agrees: Answers a question before tokens are spent or something irreversible is done.
        daemon: Starts the wallet's background process.
        given_password: The wallet's password, once it is known.
        only_to_withdraw: Whether this is the result of `for_withdrawal`, which accepts an older release's network.
    """

    config: Config
    report: Listener
    agrees: Callable[[str], bool]
    daemon: Daemon
    given_password: Password | None = field(default=None, repr=False)
    only_to_withdraw: bool = False

    @property
    def device(self) -> str:
        """The current value of the setting `device`, such as "auto" or "cpu". Raises InvalidConfigError."""
        return str(read_setting(self.config.home, "device"))

    def note(self, text: str) -> None:
        """Report a line of information to the user."""
        self.report(Note(text))

    def confirm(self, question: str) -> None:
        """Ask the user a yes-or-no question, and raise HydraError unless the user agrees.

        A reply such as "no" is true in Python, so only the value True counts.
        """
        if self.agrees(question) is not True:
            raise HydraError(f"not confirmed: {question}", expected="confirm to return True")

    # The wallet

    @property
    def keystore(self) -> Path:
        """The directory that holds the wallets' files."""
        return self.config.keystore or self.config.home / "keystore"

    @property
    def wallets(self) -> WalletStore:
        """The encrypted wallets in the keystore directory."""
        return WalletStore(self.keystore)

    @cached_property
    def wallet_name(self) -> str:
        """The name of the wallet in use: the configured one, or else the only one in the keystore, or else "me".

        It is fixed on first use, so creating a second wallet does not change it.
        """
        if self.config.wallet:
            return self.config.wallet
        found = list(self.keystore.glob("*.json"))
        return found[0].stem if len(found) == 1 else DEFAULT_WALLET

    @property
    def _name_to_pass(self) -> str:
        """The `--wallet` that a later command needs. It is empty on a hosted network if the saved default will do."""
        is_default = self.host_key is not None and saved(self.config.home).get("wallet") == self.wallet_name
        return "" if is_default else self.wallet_name

    def command(self, arguments: str) -> str:
        """Return a `hydra-node` command line that acts for the same wallet, to suggest to the user."""
        name = self._name_to_pass
        return f"hydra-node {arguments}" + (f" --wallet {name}" if name else "")

    @property
    def has_wallet(self) -> bool:
        """Whether the keystore has a file for the wallet in use. On a hosted network, a member needs none."""
        return any(each.name == self.wallet_name for each in self.wallets.list())

    @property
    def wallet_file(self) -> WalletEntry:
        """The wallet's keystore file. Raises WalletNotFoundError, InvalidWalletError."""
        try:
            return self.wallets.require(self.wallet_name)
        except WalletNotFoundError as error:
            others = self.wallets.list()
            if not others:
                raise
            name = others[0].name
            remedy = f"pass --wallet {name}, or set a default: hydra-node config set wallet {name}; or {error.remedy}"
            raise WalletNotFoundError(error.what, expected=error.expected, remedy=remedy) from None

    def member_keys(self, host_key: bytes) -> MemberKeys:
        """Return this machine's keys for the hosted network whose host has this public key."""
        return MemberKeys(self.keystore / hosted_url.label_of(host_key))

    @property
    def key_file(self) -> Path | None:
        """The file of the key without a password that signs on a hosted network, or None if a wallet signs."""
        if self.host_key is None:
            return None
        return self.member_keys(self.host_key).path(self.wallet_name)

    @property
    def needs_password(self) -> bool:
        """Whether signing needs the wallet's password, as it does on any network but a hosted one."""
        return self.key_file is None

    @property
    def address(self) -> str:
        """The address that signs on this network. Raises WalletNotFoundError, InvalidWalletError."""
        return self.wallet_file.address if self.host_key is None else self.unlock().for_host(self.host_key).address

    def wallet_names(self, keystores: Sequence[Path] = ()) -> dict[str, str]:
        """Return a mapping from chain address to name for the wallets on this machine.

        On a hosted network, it lists this machine's member keys for that network. On any other network, it lists the
        wallets in the directories `keystores`, or in the session's keystore directory if none is given.
        """
        if self.host_key is not None:
            keys = self.member_keys(self.host_key)
            return {keys.load(name).for_host(self.host_key).address: name for name in keys.names()}
        wallets = [each for folder in keystores or [self.keystore] for each in WalletStore(folder).list()]
        return {each.address: each.name for each in wallets}

    def address_of(self, account: str) -> str:
        """Return the chain address that `account` stands for, which is either an address or the name of a local wallet.

        Raises HydraError, WalletNotFoundError or InvalidWalletError.
        """
        if account.startswith("0x"):
            return parse_address(account)
        try:
            if self.host_key is not None:
                return self.member_keys(self.host_key).load(account).for_host(self.host_key).address
            return self.wallets.require(account).address
        except WalletNotFoundError as error:
            raise WalletNotFoundError(
                error.what, expected="a local wallet's name or an address that starts with 0x", remedy=error.remedy
            ) from None

    def password(self, *, is_new: bool = False) -> Password:
        """Return the wallet's password, which is read or prompted for on first use.

        A prompt asks twice if it `is_new`.
        """
        if self.given_password is None:
            self.report(Busy(""))  # or a spinner would overwrite the prompt
            prompt = "New wallet password: " if is_new else "Wallet password: "
            self.given_password = read_password(self.config.password_file, prompt=prompt, confirm=is_new)
        return self.given_password

    def unlock(self) -> Wallet:
        """Load the key that signs transactions: the member's key file if there is one, and otherwise the wallet.

        Raises:
            WalletNotFoundError: The wallet does not exist.
            WrongPasswordError: The password does not unlock the wallet.
            HydraError: The key cannot be loaded for another reason.
        """
        if file := self.key_file:
            # `ChainClient.command` repeats the name in the commands that it suggests.
            return replace(MemberKeys(file.parent).load(self.wallet_name), name=self._name_to_pass)
        name = self.wallet_file.name  # report a missing wallet before asking for its password
        return self.wallets.load(name, self.password())

    # The network

    @property
    def host_key(self) -> bytes | None:
        """The public key of the host if the session uses a hosted network, and None on a public chain or a devnet."""
        return hosted_url.key_in(self.config.rpc)

    @property
    def is_own_host_down(self) -> bool:
        """Whether the session's network is hosted in its own home, by a host that is stopped or keeps failing."""
        return own_host.is_down(self.config.home, self.host_key)

    @property
    def networks_folder(self) -> Path:
        """The directory that holds the contracts' addresses of each network that the user has joined by a link."""
        return self.config.home / "networks"

    @property
    def joined_network(self) -> str | None:
        """A label that identifies the current network and can serve as a directory name.

        It is None unless the network is a hosted one or the user has joined it by a link.
        """
        if self.host_key is not None:
            return hosted_url.label_of(self.host_key)
        file = self.config.deployment
        if file is not None and file.parent.resolve() == self.networks_folder.resolve():
            return f"network-{file.stem}"
        return None

    @property
    def node_folder(self) -> Path:
        """The data directory of the wallet's node, which holds blocks, secrets and journals."""
        folder = self.config.data_dir or self.config.home / "nodes" / self.wallet_name
        # A link's network can mimic another's jobs. With a common directory, it could obtain the other's unrevealed
        # ballots and its private data.
        network = self.joined_network
        if network is None or folder.name == network:  # child processes are given the full path
            return folder
        return folder / network

    @property
    def devnet_folder(self) -> Path:
        """The directory of the local development network, whether or not one exists."""
        return self.config.home / "devnet"

    @property
    def accounts_folder(self) -> Path:
        """The directory in which chain connections keep their pending transactions and fetched contract events."""
        return self.config.home / "accounts"

    @property
    def max_fee(self) -> int:
        """The most wei that one transaction may cost. Raises InvalidAmountError."""
        return parse_max_fee(self.config.max_fee) if self.config.max_fee else DEFAULT_MAX_FEE

    @property
    def has_network(self) -> bool:
        """Whether a chain is configured, or a local development network has been started."""
        return bool(self.config.rpc or network_file.read(self.devnet_folder))

    def endpoint(self) -> str:
        """Return the configured RPC URL, or else the devnet's. Raises NoNetworkError."""
        devnet = network_file.read(self.devnet_folder)
        url = self.config.rpc or (devnet.rpc if devnet else "")
        if not url:
            raise NoNetworkError(
                "no network is configured",
                remedy="to join a network: hydra-node join LINK; to start one for a group: hydra-node host start; "
                "for tests: hydra-node devnet up",
            )
        return url

    def bootstrap(self) -> list[str]:
        """Return the multiaddrs of the peers through which to join the peer-to-peer network.

        These are the host of a hosted network, or else the configured bootstrap peers, or else those of the devnet.
        """
        if access := hosted_url.access_in(self.config.rpc):
            from hydra_node.p2p.address import PeerAddress
            from hydra_node.p2p.identity import peer_id_of

            host = peer_id_of(access.host_key)
            direct = [each for each in access.addresses if not hosted_url.is_proxy(each)]
            return [str(PeerAddress(*hosted_url.split_address(each), host)) for each in direct]
        devnet = network_file.read(self.devnet_folder)
        return list(self.config.bootstrap or (devnet.bootstrap if devnet else ()))

    @property
    def deployment_file(self) -> Path:
        """The file with the contracts' addresses: the configured one, or else the devnet's."""
        return self.config.deployment or self.devnet_folder / "deployment.json"

    def for_withdrawal(self) -> Session:
        """Return a session for commands that only get funds out, such as `claim`.

        Unlike an ordinary session, it also connects to a network that an older release of Hydra has deployed.
        """
        if self.only_to_withdraw or not self.has_network or not Deployment.load(self.deployment_file).is_older:
            return self
        return replace(self, only_to_withdraw=True)

    def membership(self) -> Membership | None:
        """Return the credentials with which this machine's peers enter a hosted network, or None on any other."""
        from hydra_node.p2p.admission import Membership
        from hydra_node.p2p.identity import Identity, peer_id_of

        access = hosted_url.access_in(self.config.rpc)
        if access is None:
            return None
        return Membership(peer_id_of(access.host_key), Identity.from_seed(access.secret), access.proxy)

    def reconfigure(self, **changes: Any) -> None:
        """Give new values to some fields of `config`, as after joining a network, and drop the old chain connections.

        Whoever has saved a setting must pass it here too. A background node gets each value that differs from the
        configuration file as an environment variable, so a stale value would override the saved one.
        """
        self.config = replace(self.config, **changes)
        for connection in ("signer", "reader"):
            vars(self).pop(connection, None)

    @cached_property
    def signer(self) -> ChainClient:
        """The cached connection to the chain that signs transactions. Its first use unlocks the wallet."""
        return self.connect(signing=True)

    @cached_property
    def reader(self) -> ChainClient:
        """The cached connection for reading the chain, which needs no wallet or password."""
        return self.signer if "signer" in vars(self) else self.connect(signing=False)

    def connect(self, *, signing: bool, daemon: bool = False) -> ChainClient:
        """Open a new connection to the chain, and check its contracts.

        Args:
            signing: Whether to unlock the wallet, so that the connection can send transactions.
            daemon: Whether requests wait out an outage of any length, as unattended work needs. Pass such a connection
                to `start`, so that stopping the work ends the wait.
        """
        from hydra_node.chain.contracts.client import connect
        from hydra_node.chain.contracts.lost_transactions import warn_of_restore

        if not daemon and self.is_own_host_down:
            raise RpcUnavailableError("this computer's host is not running", remedy="run: hydra-node host start")
        open_chain = partial(
            connect,
            self.endpoint(),
            wallet=self.unlock() if signing else None,
            state_dir=self.accounts_folder,
            max_fee=self.max_fee,
            patience=math.inf if daemon else None,
            # Only the outbox tells which of its visitors a gateway has paid.
            repairs_outbox=daemon and not (self.node_folder / LEDGERS_FOLDER).exists(),
            only_to_withdraw=self.only_to_withdraw,
        )
        try:
            chain = open_chain(self.deployment_file)
        except InvalidDeploymentError, OtherReleaseError:
            if not self._follow_new_chain():
                raise
            chain = open_chain(self.deployment_file)
        chain.drand_relays = self.config.drand
        if self.host_key is not None:
            warn_of_restore(chain.history)
        if chain.sender is not None:
            if self.config.deployment is not None and not chain.deployment.is_older:  # which can approve nothing
                self._verify_once(chain)
            _warn_unreported(chain.sender)
            chain.sender.before_use()
        return chain

    def _follow_new_chain(self) -> bool:
        """If the network's host has replaced its chain, save the new contracts' addresses, and return True."""
        from hydra_node.chain.contracts.welcome import fetch_deployment

        file = self.config.deployment
        if self.host_key is None or file is None or file.parent.resolve() != self.networks_folder.resolve():
            return False
        deployment = fetch_deployment(self.config.rpc)
        new_file = self.networks_folder / f"{deployment.fingerprint}.json"
        deployment.save(new_file)
        if hosted_url.key_in(saved(self.config.home).get("rpc", "")) == self.host_key:
            update({"deployment": str(new_file)}, self.config.home)
        self.reconfigure(deployment=new_file)
        return True

    def _verify_once(self, chain: ChainClient) -> None:
        """Verify the deployment file, which could name a thief's contract as the one to approve tokens for."""
        from hydra_node.chain.contracts.verification import verify_contracts

        # The result holds for good, since controllers never change, but only for the endpoint that vouched for it.
        subject = hashlib.sha256(self.endpoint().encode() + chain.deployment.to_json()).hexdigest()
        verified = self.accounts_folder / "verified" / subject
        if not verified.exists():
            verify_contracts(chain.rpc, chain.deployment)
            filesystem.private_directory(verified.parent)
            verified.touch()

    # Asynchronous work

    def start[T](self, work: Work[T], daemon: ChainClient | None = None) -> Operation[T]:
        """Start asynchronous work in a thread of its own, and return a handle on it.

        Args:
            work: An async function whose argument is a callback for reporting events.
            daemon: The chain connection that the work uses, if it was opened with `connect(daemon=True)`. Such a
                connection retries forever during an outage. Once the work is canceled or has ended, it retries for only
                a few seconds, so that it cannot block the exit.
        """

        def shorten_retry_timeout() -> None:
            if daemon is not None:
                daemon.rpc.outages.patience = STOPPING_PATIENCE_SECONDS

        async def work_on_own_device(report: Listener) -> T:
            own_device.set(lambda: self.device)
            return await work(report)

        return Operation.start(work_on_own_device, self.report, shorten_retry_timeout)

    def run[T](self, work: Work[T]) -> T:
        """Run asynchronous work in a thread of its own, wait for it, and return its result. Ctrl-C cancels it."""
        return self.start(work).wait()


def _warn_unreported(sender: Sender) -> None:
    """Warn about transactions of interrupted commands, so that a user who retries knows their outcome."""
    sender.tracker.refresh_all()
    for entry in sender.recently_interrupted():
        outcome = f"{entry.state} (number {entry.number} in hydra-node tx list); rerunning the same command resumes it"
        log.warning("%s was sent by an interrupted command and is now %s", entry.call.title, outcome)

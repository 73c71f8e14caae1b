"""Connect to a network's chain. `connect` returns a `ChainClient`, which is the entry point to all of the contracts."""

import hashlib
import threading
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from pathlib import Path

from hydra_node.chain import frozen_abi
from hydra_node.chain.abi.reverts import explain_reverts
from hydra_node.chain.amounts import Currency
from hydra_node.chain.contracts import releases
from hydra_node.chain.contracts.base import Contract, require_sender
from hydra_node.chain.contracts.ceilings import Ceilings
from hydra_node.chain.contracts.erc20 import read_currency
from hydra_node.chain.contracts.generated import (
    Committees,
    HydraToken,
    JobEscrow,
    Settlements,
    StakeManager,
    SubmissionRegistry,
    TrainingRegistry,
    Voting,
)
from hydra_node.chain.contracts.lost_transactions import resend_lost
from hydra_node.chain.contracts.plan import Parameters, Profile, parse_values
from hydra_node.chain.contracts.poller import Poller, intervals_of
from hydra_node.chain.deployment import Deployment, chain_name
from hydra_node.chain.enums import Role
from hydra_node.chain.events.logs import EventLog, LogDecoder
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.finality import HOSTED_CHAIN, LOCAL_CHAINS, finality_depth
from hydra_node.chain.rpc import clock
from hydra_node.chain.rpc.client import RETRY_SECONDS, Rpc
from hydra_node.chain.tx.fees import DEFAULT_MAX_FEE
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import ContractCall, Receipt
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.system.filesystem import private_directory

CONNECT_TIMEOUT = 5.0
FIRST_CONTACT_SECONDS = 20.0
"""How long a public chain's endpoint is retried if it has never worked, and so may be a wrong URL."""
OUTAGE_SECONDS = 120.0
"""The seconds for which a command retries a request during an outage of a public chain's endpoint.

It applies to an endpoint that has answered before. One that never has gets only `FIRST_CONTACT_SECONDS`.
"""
_HEAD_SAMPLES = 3


class ChainClient:
    """A connection to the contracts of one Hydra network, with typed methods for their functions and their events.

    View functions return Python values. Other functions send a transaction and return its `Receipt` with decoded
    events. The client is blocking and thread-safe; use `asyncio.to_thread` from coroutines.

    Args:
        rpc: The connection to the chain.
        deployment: The contracts' addresses.
        sender: The account that sends transactions. The client is read-only without one.
        state_dir: The directory for the event store. Events stay in memory without one.
        with_transfers: Whether the events include all of the token's transfers, which only a devnet's books need. A
            widely used token has millions.

    Attributes:
        token: The ERC-20 token in which the network pays.
        stakes: The contract that holds the stakes of validators and trainers.
        escrow: The contract that holds each job's reward, and pays claims.
        submissions: The contract of campaigns, their invitations and their submissions.
        committees: The contract that draws each job's validators.
        training: The contract of training jobs, their trainers and their certified steps.
        voting: The contract that counts validators' ballots.
        settlements: The contract that turns votes into results, and handles appeals and cancellations.
        poller: Keeps `history` current for the tasks that wait for it.
    """

    def __init__(
        self,
        rpc: Rpc,
        deployment: Deployment,
        sender: Sender | None = None,
        state_dir: Path | None = None,
        *,
        with_transfers: bool = False,
    ) -> None:
        self.rpc = rpc
        self._state_dir = state_dir
        self._history: EventStore | None = None
        self._opening = threading.Lock()
        self.deployment = deployment
        self.events = EventLog(rpc, deployment, with_transfers=with_transfers)
        self.sender = sender
        self.token = self._at(HydraToken)
        self.stakes = self._at(StakeManager)
        self.escrow = self._at(JobEscrow)
        self.submissions = self._at(SubmissionRegistry)
        self.committees = self._at(Committees)
        self.training = self._at(TrainingRegistry)
        self.voting = self._at(Voting)
        self.settlements = self._at(Settlements)
        self.drand_relays: Sequence[str] = ()  # the public ones
        intervals = intervals_of(deployment, is_hosted=rpc.host_key is not None)
        self.poller = Poller(self._poll, intervals, lambda: len(self.history.rollbacks))
        if sender is not None:
            sender.tracker.on_mined = self.poller.wake
            sender.tracker.decoder = LogDecoder(rpc, deployment.addresses, only_frozen=deployment.is_older)
            if rpc.host_key is not None:
                sender.before_use = lambda: resend_lost(sender, self.history)

    @property
    def address(self) -> str:
        """The address of the account that signs this client's transactions. Raises `HydraError` without a wallet."""
        return require_sender(self.sender, "this operation").address

    def command(self, arguments: str) -> str:
        """Return a `hydra-node` command line to suggest: `arguments`, and `--wallet` with this wallet's name."""
        name = self.sender.wallet.name if self.sender else ""
        return f"hydra-node {arguments}" + (f" --wallet {name}" if name else "")

    def about_money(self, text: str) -> str:
        """Return `text` on a public chain or a devnet, and "" on a hosted network.

        Pass the part of a message that is about stakes, bonds, fees or refunds. The same contracts run on a hosted
        network, but they move only credits, of which everybody has more than they can use.
        """
        return text if self.rpc.host_key is None else ""

    def send(self, call: ContractCall, *, key: str | None = None, is_capped: bool = False) -> Receipt:
        """Send an encoded contract call as a transaction, and wait until it is mined, as `Sender.send` does."""
        with explain_reverts(lambda: self.currency):
            return require_sender(self.sender, "this operation").send(call, key=key, is_capped=is_capped)

    def operation(self) -> AbstractContextManager[object]:
        """Return a context within which transactions can be repeated after a crash without being executed twice.

        See `Sender.operation`. Raises `HydraError` if the client has no wallet.
        """
        return require_sender(self.sender, "this operation").operation()

    def sign_message(self, message: bytes) -> bytes:
        """Sign `message` with the client's wallet as an EIP-191 personal message, and return the 65-byte signature.

        Raises:
            HydraError: The client has no wallet.
        """
        return require_sender(self.sender, "signing").wallet.sign_message(message)

    def derive_secret(self, purpose: str) -> bytes:
        """Return 32 secret bytes that depend only on the wallet, the network and the `purpose`.

        Raises:
            HydraError: The client is read-only.
        """
        # A network that mimics another's jobs must not obtain its salts, or have its peer key sign a step. A host can
        # copy all of the following, but on its network the sender has another key.
        network = f"{self.deployment.chain_id}/{','.join(sorted(self.deployment.addresses.values()))}"
        return require_sender(self.sender, "this operation").wallet.derive_secret(f"{network}/{purpose}")

    @property
    def history(self) -> EventStore:
        """The local store of all events of the network's contracts, as of its last `refresh` or the last poll."""
        with self._opening:  # if two threads opened one each, the poller would update only one of them
            if self._history is None:
                self._history = self._open_history()
            return self._history

    def _open_history(self) -> EventStore:
        path = None
        if self._state_dir is not None:
            name = f"{chain_name(self.rpc)}-{self.deployment.fingerprint}.sqlite"
            path = self._state_dir / "events" / name
        finality, is_hosted = finality_depth(self.rpc.chain_id), self.rpc.host_key is not None
        return EventStore(self.events, path, finality=finality, may_lag=not self.rpc.is_local, is_hosted=is_hosted)

    def _poll(self) -> None:
        self.history.poll()
        if self.rpc.host_key is not None:  # an outage while this process runs adds to the lag
            clock.set_display_offset(time.time() - self.history.now)

    @cached_property
    def currency(self) -> Currency:
        """The symbol and decimals of the token in which the network pays, read from the chain on first use."""
        return read_currency(self.rpc, self.token.address)

    @cached_property
    def ceilings(self) -> Ceilings:
        """The most memory and disk that a job may need on this network's validators, read on first use."""
        return Ceilings.of(self.escrow.limits())

    @cached_property
    def min_stakes(self) -> dict[Role, int]:
        """The minimum stake of a trainer and of a validator, in wei, read from the chain on first use."""
        return {Role.TRAINER: self.training.min_trainer_stake(), Role.VALIDATOR: self.stakes.min_validator_stake()}

    def _at[C: Contract](self, kind: type[C]) -> C:
        address = self.deployment.address(kind.NAME)
        return kind(self.rpc, address, self.sender, lambda: self.currency, self._require_callable)

    def _require_callable(self, function: str) -> None:
        if self.deployment.is_older and function not in frozen_abi.FUNCTIONS:
            raise self.deployment.mismatch()


def _is_devnet(deployment: Deployment) -> bool:
    """The chain ID does not tell: a testnet may run on an Anvil with its default ID, behind any proxy."""
    if deployment.chain_id not in LOCAL_CHAINS:
        return False
    if deployment.origin is None:
        return True
    return Parameters.nearest(parse_values(deployment.origin.parameters)).profile == Profile.DEVNET


def open_endpoint(url: str, deployment: Deployment, state_dir: Path, patience: float | None = None) -> Rpc:
    """Open the JSON-RPC connection to a deployment's chain, with the retry timeout that suits that kind of chain.

    A devnet, or a URL that has never worked, gets only a few seconds for its first answer, since it is probably stopped
    or mistyped. The URLs that have worked are remembered in `state_dir`. See `connect` for the other arguments and the
    errors.
    """
    chain_id = deployment.chain_id
    if chain_id == HOSTED_CHAIN:
        rpc = Rpc(url, chain_id=chain_id, retry_timeout=patience or RETRY_SECONDS)
        clock.set_display_offset(time.time() - clock.chain_time(rpc))
        return rpc
    if _is_devnet(deployment):  # a devnet that does not answer has usually been stopped
        # Only this first request is impatient. Later ones may have to wait for a busy chain.
        Rpc(url, chain_id=chain_id, retry_timeout=CONNECT_TIMEOUT).check_chain(chain_id)
        return Rpc(url, chain_id=chain_id, retry_timeout=patience or RETRY_SECONDS)
    # The file is named by a hash, because the URL may contain an API key.
    has_worked = state_dir / "endpoints" / hashlib.sha256(url.encode()).hexdigest()
    if not has_worked.exists():
        Rpc(url, chain_id=chain_id, retry_timeout=FIRST_CONTACT_SECONDS).check_chain(chain_id)
        private_directory(has_worked.parent)
        has_worked.touch()
    rpc = Rpc(url, chain_id=chain_id, retry_timeout=patience or OUTAGE_SECONDS)
    rpc.treat_as_public()
    for _ in range(_HEAD_SAMPLES):  # a new process has seen no block by which to recognize a node that lags
        rpc.request("eth_blockNumber")
    return rpc


def connect(
    rpc_url: str,
    deployment_path: Path,
    wallet: Wallet | None = None,
    state_dir: Path | None = None,
    *,
    max_fee: int = DEFAULT_MAX_FEE,
    patience: float | None = None,
    repairs_outbox: bool = False,
    only_to_withdraw: bool = False,
) -> ChainClient:
    """Connect to a chain and verify that the contracts are deployed on it.

    Args:
        rpc_url: One JSON-RPC URL, or several separated by commas.
        deployment_path: Deployment file.
        wallet: Account that signs transactions.
        state_dir: Directory for the outbox and event store, by default that of the deployment file. Processes that send
            from the same account must share it.
        max_fee: The most wei that one transaction may cost.
        patience: Seconds for which an outage is retried once the endpoint has worked. The default suits a command.
        repairs_outbox: Whether to replace a damaged outbox; see `Outbox.replace_if_damaged`.
        only_to_withdraw: Whether to accept an older release's contracts, of which only `chain.frozen_abi` can be used.

    Returns:
        A client, read-only if there is no wallet.

    Raises:
        InvalidDeploymentError: The file is unreadable or a contract is missing.
        OtherReleaseError: The contracts are those of another release.
        WrongChainError: The endpoint serves another chain.
        HydraError: The URL is malformed.
        RpcUnavailableError: No endpoint responded in time.
    """
    deployment = releases.usable_deployment(Deployment.load(deployment_path), only_to_withdraw=only_to_withdraw)
    folder = state_dir or deployment_path.parent
    rpc = open_endpoint(rpc_url, deployment, folder, patience)
    deployment.check(rpc)
    sender = Sender(rpc, wallet, folder, max_fee=max_fee, repairs_outbox=repairs_outbox) if wallet else None
    client = ChainClient(rpc, deployment, sender, folder)
    _ = client.currency  # read now, so that showing an amount never waits for the chain
    return client

"""How a trainer registers for a job on chain, and how its peers check that before they admit it.

A trainer stakes, binds its peer key to its wallet, and joins; these calls block. Peers admit it if the key and the
wallet name each other and the wallet is not banned.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.structs import Job
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import current_phase, job_state
from hydra_node.chain.enums import Role
from hydra_node.chain.events.index import Fold
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.errors import HydraError
from hydra_node.p2p.identity import Identity, PeerId, peer_id_of, verify
from hydra_node.system import terminal

_DOMAIN = "peer-binding"


def binding_message(chain_id: int, registry: str, wallet: str) -> bytes:
    """Return the message that a peer key signs to bind itself to a wallet in one deployment."""
    return f"hydra-peer:{chain_id}:{registry.lower()}:{wallet.lower()}".encode()


def sign_binding(identity: Identity, chain_id: int, registry: str, wallet: str) -> bytes:
    """Sign the peer's half of a binding; the wallet's half is the transaction that carries it."""
    return identity.sign(binding_message(chain_id, registry, wallet), domain=_DOMAIN)


def verify_binding(peer_key: bytes, signature: bytes, chain_id: int, registry: str, wallet: str) -> bool:
    """Return whether `peer_key` (raw Ed25519, 32 bytes) signed a binding to `wallet`."""
    message = binding_message(chain_id, registry, wallet)
    return len(peer_key) == 32 and verify(peer_id_of(peer_key), message, signature, domain=_DOMAIN)


def bound_peers(client: ChainClient, wallets: Iterable[str]) -> dict[str, PeerId]:
    """Return the peer of each of the wallets whose latest binding is valid."""
    scope = (client.deployment.chain_id, client.training.address)
    peers = {wallet: client.history.fold(_BOUND_PEER, *scope, wallet=wallet) for wallet in wallets}
    return {wallet: peer for wallet, peer in peers.items() if peer}


def _rebind(_: PeerId | None, bindings: Sequence[events.PeerBound], chain_id: int, registry: str) -> PeerId | None:
    # A binding replaces the earlier ones even if it is invalid, as it does in the contract. A search for a valid one
    # would let a wallet make every node verify any number of signatures.
    last = bindings[-1]
    is_valid = verify_binding(last.peer_key, last.signature, chain_id, registry, last.wallet)
    return peer_id_of(last.peer_key) if is_valid else None


_BOUND_PEER = Fold((events.PeerBound,), None, _rebind)


@dataclass(frozen=True, slots=True)
class JoinedTrainers:
    """Everyone who has joined a job, whether or not they may still work.

    Attributes:
        wallets: The wallet of each trainer's peer, in the order in which they joined.
        joined_in: The launch during which each wallet joined, with or without a valid binding; 0 before the first.
        left: The wallets that have left since the work began. Their stake stays allocated.
        expelled: The wallets that the committee has convicted.
        slashed: The wallets whose stake a final round has taken.
        first_joins: The event with which each wallet first joined, even if it has left since. Its lot follows from it.
    """

    wallets: Mapping[str, str] = field(default_factory=dict)
    joined_in: Mapping[str, int] = field(default_factory=dict)
    left: frozenset[str] = frozenset()
    expelled: frozenset[str] = frozenset()
    slashed: frozenset[str] = frozenset()
    first_joins: Mapping[str, events.TrainerJoined] = field(default_factory=dict)

    @property
    def barred(self) -> frozenset[str]:
        """The wallets whose signatures no longer count."""
        return self.expelled | self.slashed

    def active(self) -> dict[str, str]:
        """Return the part of `wallets` that may work."""
        inactive = self.barred | self.left
        return {peer: wallet for peer, wallet in self.wallets.items() if wallet not in inactive}

    def liable(self) -> frozenset[str]:
        """Return the peers whose signatures are backed by stake that they have not forfeited yet."""
        return frozenset(self.peers(set(self.wallets.values()) - self.barred))

    def peers(self, wallets: Iterable[str]) -> tuple[str, ...]:
        """Return the peers of some of the trainers, in the order of their `wallets`."""
        peer_of = {wallet: peer for peer, wallet in self.wallets.items()}
        return tuple(peer_of[wallet] for wallet in wallets if wallet in peer_of)


@dataclass(frozen=True, slots=True)
class _Enrolling:
    """An enrollment, with what it takes to continue it: the current launch, and each wallet's validly bound peer."""

    enrollment: JoinedTrainers
    launch: int
    peers: Mapping[str, PeerId]


def _enroll(
    state: _Enrolling, new: Sequence[ContractEvent], history: EventStore, chain_id: int, registry: str
) -> _Enrolling:
    launch = state.launch
    peers = dict(state.peers)
    joined_in = dict(state.enrollment.joined_in)
    first_joins = dict(state.enrollment.first_joins)
    left = set(state.enrollment.left)
    expelled = set(state.enrollment.expelled)
    slashed = set(state.enrollment.slashed)
    joins: dict[str, events.TrainerJoined] = {}
    for event in new:
        match event:
            case events.TrainerJoined():
                joins[event.trainer] = event
                first_joins.setdefault(event.trainer, event)
                joined_in[event.trainer] = launch
            case events.Restarted():
                launch = event.number
                expelled.update(event.launch.expelled)
            case events.TrainerLeft() if launch:
                left.add(event.trainer)
            case events.TrainerLeft():  # before the work begins, the wallet may join again, with any key
                joins.pop(event.trainer, None)
                joined_in.pop(event.trainer, None)
                peers.pop(event.trainer, None)
            case events.TrainerBanned():
                slashed.add(event.trainer)

    # Signatures come last, so that only a join that still locks stake costs a verification.
    for wallet, joined in joins.items():
        peer = history.fold(_BOUND_PEER, chain_id, registry, before=joined, wallet=wallet)
        if peer:
            peers[wallet] = peer

    wallets: dict[str, str] = {}
    for wallet, peer in peers.items():
        wallets.setdefault(peer, wallet)  # a key that has signed for several wallets works for the first
    return _Enrolling(
        JoinedTrainers(wallets, joined_in, frozenset(left), frozenset(expelled), frozenset(slashed), first_joins),
        launch,
        peers,
    )


_ENROLLMENT = Fold(
    (events.TrainerJoined, events.TrainerLeft, events.TrainerBanned, events.Restarted),
    _Enrolling(JoinedTrainers(), 0, {}),
    _enroll,
)


def enrollment(
    history: EventStore, job_id: int, chain_id: int, registry: str, before: ContractEvent | None = None
) -> JoinedTrainers:
    """Return a job's enrollment as of the last refresh of `history`, or just `before` one of its events.

    The contract cannot verify Ed25519 signatures, so anyone can claim any key. A trainer is admitted only if its
    wallet's last binding before it joined is valid. No later binding changes that.
    """
    return history.fold(_ENROLLMENT, history, chain_id, registry, before=before, job_id=job_id).enrollment


def enrollment_of(client: ChainClient, job_id: int, before: ContractEvent | None = None) -> JoinedTrainers:
    """Return the `enrollment` of a job in the client's deployment."""
    return enrollment(client.history, job_id, client.deployment.chain_id, client.training.address, before)


def committee_peers(client: ChainClient, job_id: int) -> dict[str, PeerId]:
    """Return the peer of each member of a job's committee that has bound one, by wallet."""
    history = client.history
    draw = len(history.find(events.DrawRequested, job_id=job_id))
    members = [event.validator for event in history.find(events.Accepted, job_id=job_id, draw=draw)]
    return bound_peers(client, members)


class RegistrationError(HydraError):
    """This wallet cannot train in this job."""


def unallocated_stake(client: ChainClient) -> int:
    """Return the trainer stake that backs no job, in wei."""
    account = client.stakes.account_of(Role.TRAINER, client.address)
    return account.active - account.allocated


def stake_up_to(client: ChainClient, amount: int) -> int:
    """Top up the unallocated trainer stake to `amount` wei and return the amount added. Raises RegistrationError."""
    key = actions.prepare_top_up(client, Role.TRAINER)
    missing = amount - unallocated_stake(client)
    if missing <= 0:
        return 0
    balance = client.token.balance_of(client.address)
    if balance < missing:
        raise RegistrationError(
            f"the wallet {client.address} holds {client.currency.format(balance)}",
            expected=f"{client.currency.format(missing, 'up')} to stake",
            remedy="lower --stake or fund the wallet",
        )
    actions.stake(client, Role.TRAINER, missing, key)
    return missing


def bind_peer(client: ChainClient, identity: Identity) -> None:
    """Bind the peer key to the wallet, unless it is bound."""
    if client.training.peer_of(client.address) != identity.public_key:
        signature = sign_binding(identity, client.deployment.chain_id, client.training.address, client.address)
        client.training.bind_peer(identity.public_key, signature)


def has_joined(client: ChainClient, job_id: int) -> bool:
    """Return whether this wallet has joined a job."""
    return any(client.training.trainer(job_id, client.address).peer_key)


def closing_seconds(duration: int, window: int) -> int:
    """Return how long before a job's deadline trainers stop, so that the committee can certify their last steps.

    The notice after a cancellation is longer. Validators decline a job in which this time does not suffice.
    """
    return min(window, duration // 2)


def seconds_left(job: Job, now: int) -> int:
    """Return how long training may continue, leaving time for a certificate before the end of work."""
    margin = closing_seconds(job.duration, job.window)
    return 0 if job.ended_at or job.canceled_at else max(0, job.work_end - margin - now)


def require_open(client: ChainClient, job_id: int) -> None:
    """Raise RegistrationError unless the job is open or forming its committee, or this wallet has joined it.

    A job whose sponsor has named its trainers is open only to them.
    """
    if not client.training.admits(job_id, client.address):
        raise RegistrationError(
            f"job {job_id} is closed, and its sponsor has not named {client.address} as a trainer",
            remedy=f"use a --wallet that `hydra-node job show {job_id}` names, or ask for a new job with this address",
        )
    if not seconds_left(client.escrow.job(job_id), chain_time(client.rpc)) and not has_joined(client, job_id):
        raise RegistrationError(
            f"job {job_id}: {current_phase(client, job_id)}",
            expected="a job that is open for trainers",
            remedy="see: hydra-node job list",
        )


def join(client: ChainClient, identity: Identity, job_id: int) -> None:
    """Bind the peer and allocate stake to the job, unless this wallet has joined it. Raises RegistrationError."""
    entry = client.training.trainer(job_id, client.address)
    if entry.banned:
        raise RegistrationError(f"the wallet {client.address} is banned from job {job_id}", remedy="join another job")
    if not any(entry.peer_key):
        require_open(client, job_id)
        require_stake(client, job_id)
        bind_peer(client, identity)
        client.training.join(job_id)
    elif entry.peer_key != identity.public_key:
        raise RegistrationError(
            f"the wallet {client.address} joined job {job_id} with another peer key",
            remedy="use the data directory it joined with",
        )


def leave_if_unused(client: ChainClient, job_id: int) -> bool:
    """Leave a job in which work has not begun, which releases the stake; return whether it did."""
    if not client.training.trainer(job_id, client.address).allocation or client.escrow.job(job_id).has_work:
        return False
    client.training.leave(job_id)
    return True


def leave(client: ChainClient, job_id: int) -> None:
    """Leave a job for good, unless this wallet has. Once work has begun, its stake is released only at the end."""
    entry = client.training.trainer(job_id, client.address)
    if entry.allocation and not entry.left_at:
        client.training.leave(job_id)


def release_ended(client: ChainClient) -> None:
    """Recover this wallet's stake from jobs that have ended, and its judged accusations' bonds."""
    for job_id in {event.job_id for event in client.history.find(events.TrainerJoined, trainer=client.address)}:
        if job_state(client.history, job_id).ended_at and client.training.is_releasable(job_id, client.address):
            client.training.release(job_id, client.address)
    release_bonds(client)


def release_bonds(client: ChainClient) -> None:
    """Recover the bonds of this wallet's accusations that a final round has not dismissed."""
    for accused in client.history.find(events.Accused, accuser=client.address):
        if client.training.is_bond_releasable(accused.job_id, accused.number):
            client.training.release_bond(accused.job_id, accused.number)


def require_stake(client: ChainClient, job_id: int, planned: int = 0) -> None:
    """Raise RegistrationError if the job needs more than the unallocated stake and the `planned` amount, in wei."""
    staked = unallocated_stake(client)
    minimum = client.training.terms(job_id).stake
    stake = max(planned, staked)
    if stake < minimum:
        raise RegistrationError(
            f"an unallocated trainer stake of {client.currency.format(stake)} is too small",
            expected=f"at least {client.currency.format(minimum, 'up')} for job {job_id}",
            remedy="run: "
            + client.command(f"stake {terminal.quote(client.currency.format(minimum - staked, 'up'))} --role trainer"),
        )

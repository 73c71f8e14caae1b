"""Stake for a training job, join it and leave it, and read from the chain which trainers may take part.

A trainer stakes tokens, binds its peer key to its wallet, and joins a job. It then waits until the job's validators
give it a *seat*, one of the job's limited places, which locks its stake for that job. Other peers accept its work while
it has the seat, provided that its peer key and its wallet name each other.

Functions that take a `ChainClient` may send requests or transactions, and block.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.structs import Job
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state, last_phase, training_terms
from hydra_node.chain.enums import Role
from hydra_node.chain.events.index import Fold
from hydra_node.chain.events.store import EventStore
from hydra_node.errors import HydraError
from hydra_node.p2p.identity import Identity, PeerId, peer_id_of, verify
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.system import terminal

MAX_WASTED_OFFERS = 3
"""How many times a trainer may turn down a place in one job before validators stop offering it one.

The limit exists because each offer is a transaction, for which a validator pays gas.
"""
MIN_STAY_SECONDS = 600
"""The seconds after joining a job from which a trainer may give up its place, before training begins, without blame.

Leaving sooner counts as turning the place down, which a trainer may do only `MAX_WASTED_OFFERS` times in one job.
"""

_DOMAIN = "peer-binding"


def binding_message(chain_id: int, registry: str, wallet: str) -> bytes:
    """Return the message that a peer key signs to declare that it acts for `wallet` in one deployment."""
    return f"hydra-peer:{chain_id}:{registry.lower()}:{wallet.lower()}".encode()


def sign_binding(identity: Identity, chain_id: int, registry: str, wallet: str) -> bytes:
    """Sign, with a node's peer key, the declaration that this key acts for `wallet`.

    The wallet confirms the binding by sending the transaction that carries this signature.
    """
    return identity.sign(binding_message(chain_id, registry, wallet), domain=_DOMAIN)


def verify_binding(peer_key: bytes, signature: bytes, chain_id: int, registry: str, wallet: str) -> bool:
    """Return whether `signature` proves that `peer_key`, a raw Ed25519 key of 32 bytes, agreed to act for `wallet`."""
    message = binding_message(chain_id, registry, wallet)
    return len(peer_key) == 32 and verify(peer_id_of(peer_key), message, signature, domain=_DOMAIN)


def bound_peers(client: ChainClient, wallets: Iterable[str]) -> dict[str, PeerId]:
    """Return the peer ID that each of the `wallets` has registered on chain, by wallet.

    A wallet is left out if it has registered none, or if the signature of its latest registration is invalid.
    """
    scope = (client.deployment.chain_id, client.training.address)
    peers = {wallet: client.history.fold(_BOUND_PEER, *scope, wallet=wallet)() for wallet in wallets}
    return {wallet: peer for wallet, peer in peers.items() if peer}


_LazyPeer = Callable[[], PeerId | None]


def _rebind(_: _LazyPeer, bindings: Sequence[events.PeerBound], chain_id: int, registry: str) -> _LazyPeer:
    # A binding replaces the earlier ones even if it is invalid, as it does in the contract. A search for a valid one
    # would let a wallet make every node verify any number of signatures.
    # It is verified only when asked for, since a flood of bindings is folded in many parts.
    return cache(partial(_verified_peer, bindings[-1], chain_id, registry))


def _verified_peer(binding: events.PeerBound, chain_id: int, registry: str) -> PeerId | None:
    is_valid = verify_binding(binding.peer_key, binding.signature, chain_id, registry, binding.wallet)
    return peer_id_of(binding.peer_key) if is_valid else None


_BOUND_PEER: Fold[_LazyPeer] = Fold((events.PeerBound,), lambda: None, _rebind)


@dataclass(frozen=True, slots=True)
class JoinedTrainers:
    """All trainers that have joined a job, and whether each has a seat, waits for one, has left or was convicted.

    A *seat* is one of the job's limited places for trainers, which its validators hand out.

    Attributes:
        wallets: The wallet of each peer that has or had a seat, and whose stake is therefore locked.
        applicants: The wallet of each peer that has joined, but never had a seat.
        seated_in: The launch (the run between two restarts) in which each wallet last got a seat; 0 before the first.
        unseated_at: The number of certified steps at which each wallet lost its seat, unless it has one again.
        offers: How often the validators have given or offered a seat to each wallet.
        wasted_offers: How many of those seats each wallet has turned down.
        left: The wallets that have left since the work began. Their stake stays locked.
        expelled: The wallets that the validators have convicted.
        slashed: The wallets whose stake a final vote has taken.
        first_joins: The event with which each wallet first joined, even if it has left since. Its position in the draw
            for seats follows from that event.
    """

    wallets: Mapping[str, str] = field(default_factory=dict)
    applicants: Mapping[str, str] = field(default_factory=dict)
    seated_in: Mapping[str, int] = field(default_factory=dict)
    unseated_at: Mapping[str, int] = field(default_factory=dict)
    offers: Mapping[str, int] = field(default_factory=dict)
    wasted_offers: Mapping[str, int] = field(default_factory=dict)
    left: frozenset[str] = frozenset()
    expelled: frozenset[str] = frozenset()
    slashed: frozenset[str] = frozenset()
    first_joins: Mapping[str, events.TrainerJoined] = field(default_factory=dict)

    @property
    def barred(self) -> frozenset[str]:
        """The wallets of the trainers that were expelled or slashed for cheating, whose signatures no longer count."""
        return self.expelled | self.slashed

    def active(self) -> dict[str, str]:
        """Return the trainers that have a place in the job now and so may work, as wallets by peer ID."""
        inactive = self.barred.union(self.left, self.unseated_at)
        return {peer: wallet for peer, wallet in self.wallets.items() if wallet not in inactive}

    def waiting(self) -> dict[str, str]:
        """Return the trainers that wait for a place in the job, as wallets by peer ID. Some may have lost one."""
        unseated = self.unseated_at.keys() - self.barred - self.left
        returning = {peer: wallet for peer, wallet in self.wallets.items() if wallet in unseated}
        new = {peer: wallet for peer, wallet in self.applicants.items() if not self.has_wasted_offers(wallet)}
        return new | returning

    def has_wasted_offers(self, wallet: str) -> bool:
        """Return whether a trainer has turned down so many places in this job that validators offer it no more."""
        return wallet not in self.seated_in and self.wasted_offers.get(wallet, 0) >= MAX_WASTED_OFFERS

    def workers_of(self, step: int, lead_steps: int) -> frozenset[str]:
        """Return the peer IDs of the trainers whose signatures are acceptable in the training step number `step`.

        Those are the trainers with stake in the job, except for any that lost their place more than `lead_steps`
        earlier. `lead_steps` is how far trainers may work ahead of the last certified step.
        """
        # Whoever loses its seat may have worked that far ahead, and to refuse those steps would void everybody's work.
        long_gone = [wallet for wallet, head_step in self.unseated_at.items() if step > head_step + lead_steps]
        return self.liable().difference(self.peers(long_gone))

    def liable(self) -> frozenset[str]:
        """Return the peer IDs of the trainers that have stake locked in the job, and that have not been convicted."""
        return frozenset(self.peers(set(self.wallets.values()) - self.barred))

    def peers(self, wallets: Iterable[str]) -> tuple[str, ...]:
        """Return the peer IDs of the trainers with these `wallets`, in order. Any that never had a seat is skipped."""
        peer_of = {wallet: peer for peer, wallet in self.wallets.items()}
        return tuple(peer_of[wallet] for wallet in wallets if wallet in peer_of)


@dataclass(slots=True)
class _Enrolling:
    """The state of the fold that computes `JoinedTrainers`. Threads share states, so only a `copy` may be changed.

    `launch` is the current launch, `peers` has each wallet's validly bound peer, and `joined_at` has the chain time of
    each wallet's latest join. The other fields are mutable forms of those in `JoinedTrainers`.
    """

    enrollment: JoinedTrainers = field(default_factory=JoinedTrainers)
    launch: int = 0
    peers: dict[str, PeerId] = field(default_factory=dict)
    seated_in: dict[str, int] = field(default_factory=dict)
    unseated_at: dict[str, int] = field(default_factory=dict)
    offers: Counter[str] = field(default_factory=Counter)
    wasted_offers: Counter[str] = field(default_factory=Counter)
    joined_at: dict[str, int] = field(default_factory=dict)

    def copy(self) -> _Enrolling:
        tables = (self.peers.copy(), self.seated_in.copy(), self.unseated_at.copy(), self.offers.copy())
        return _Enrolling(self.enrollment, self.launch, *tables, self.wasted_offers.copy(), self.joined_at.copy())

    def reseat(self, event: events.Seated, head_step: int) -> None:
        """Apply a seating, which lists every trainer that is offered a seat, and whether each took it."""
        before = self.seated_in.keys() - self.unseated_at.keys()
        after = [wallet for wallet, is_taken in zip(event.trainers, event.taken, strict=True) if is_taken]
        self.offers.update(set(event.trainers) - before)
        self.wasted_offers.update(set(event.trainers).difference(before, after))
        self.unseated_at.update(dict.fromkeys(before.difference(after), head_step))
        for wallet in after:
            if wallet not in before:
                self.seated_in[wallet] = self.launch
                self.unseated_at.pop(wallet, None)

    def forget(self, wallet: str, left_at: int) -> None:
        """Remove a trainer that has left without having worked. Leaving a seat too soon counts as turning it down."""
        stayed = left_at - self.joined_at.pop(wallet, 0)
        if wallet in self.seated_in and stayed < MIN_STAY_SECONDS:
            self.wasted_offers[wallet] += 1
        self.peers.pop(wallet, None)
        self.seated_in.pop(wallet, None)
        self.unseated_at.pop(wallet, None)

    def by_peer(self, wallets: Iterable[str]) -> dict[str, str]:
        found: dict[str, str] = {}
        for wallet in filter(self.peers.__contains__, wallets):
            found.setdefault(self.peers[wallet], wallet)  # a key that several wallets have bound works for the first
        return found


def _enroll(
    previous: _Enrolling, new: Sequence[ContractEvent], history: EventStore, chain_id: int, registry: str
) -> _Enrolling:
    state = previous.copy()
    first_joins = dict(state.enrollment.first_joins)
    left = set(state.enrollment.left)
    expelled = set(state.enrollment.expelled)
    slashed = set(state.enrollment.slashed)
    joins: dict[str, events.TrainerJoined] = {}
    for event in new:
        match event:
            case events.TrainerJoined():
                joins[event.trainer] = event
                state.joined_at[event.trainer] = event.timestamp
                first_joins.setdefault(event.trainer, event)
            case events.Seated():
                state.reseat(event, certified_head_of(history, event.job_id, before=event).step)
            case events.Restarted():
                state.launch = event.number
                expelled.update(event.launch.expelled)
            case events.TrainerLeft() if state.launch and event.trainer in state.seated_in:
                left.add(event.trainer)
            case events.TrainerLeft():  # it has never worked, so it may join again, with any key
                joins.pop(event.trainer, None)
                state.forget(event.trainer, event.timestamp)
            case events.TrainerBanned():
                slashed.add(event.trainer)

    # Signatures come last, so that only a join that still stands costs a verification.
    for wallet, joined in joins.items():
        peer = history.fold(_BOUND_PEER, chain_id, registry, before=joined, wallet=wallet)()
        if peer:
            state.peers[wallet] = peer

    wallets = state.by_peer(state.seated_in)
    state.enrollment = JoinedTrainers(
        wallets=wallets,
        applicants={peer: wallet for peer, wallet in state.by_peer(state.peers).items() if peer not in wallets},
        seated_in=state.seated_in,
        unseated_at=state.unseated_at,
        offers=state.offers,
        wasted_offers=state.wasted_offers,
        left=frozenset(left),
        expelled=frozenset(expelled),
        slashed=frozenset(slashed),
        first_joins=first_joins,
    )
    return state


_ENROLLMENT = Fold(
    (events.TrainerJoined, events.TrainerLeft, events.TrainerBanned, events.Seated, events.Restarted),
    _Enrolling(),
    _enroll,
)


def enrollment(
    history: EventStore, job_id: int, chain_id: int, registry: str, before: ContractEvent | None = None
) -> JoinedTrainers:
    """Return the trainers that have joined a job, as of the last refresh of `history` or just `before` a given event.

    The contract cannot verify Ed25519 signatures, so anyone can claim any peer key. A trainer is listed only if its
    wallet's last binding before it joined is valid for `chain_id` and the contract address `registry`. No later binding
    changes that.
    """
    return history.fold(_ENROLLMENT, history, chain_id, registry, before=before, job_id=job_id).enrollment


def enrollment_of(client: ChainClient, job_id: int, before: ContractEvent | None = None) -> JoinedTrainers:
    """Return the trainers that have joined a job on the client's network, now or just `before` a given event."""
    return enrollment(client.history, job_id, client.deployment.chain_id, client.training.address, before)


def committee_peers(client: ChainClient, job_id: int) -> dict[str, PeerId]:
    """Return the peer IDs of the validators that have accepted a job, by wallet. Those without one are left out."""
    history = client.history
    draw = len(history.find(events.DrawRequested, job_id=job_id))
    members = [event.validator for event in history.find(events.Accepted, job_id=job_id, draw=draw)]
    return bound_peers(client, members)


class RegistrationError(HydraError):
    """This wallet cannot join a training job, for example because it lacks stake, is banned, or the job is closed."""


def unallocated_stake(client: ChainClient) -> int:
    """Return the part of this wallet's trainer stake that no job has locked, in wei, by asking the contract."""
    account = client.stakes.account_of(Role.TRAINER, client.address)
    return account.active - account.allocated


def allocations(history: EventStore, wallet: str, role: Role = Role.TRAINER) -> Mapping[int, int]:
    """Return the wei of a wallet's stake in a `role` that each job has locked, by job ID. Other jobs are left out."""
    return history.fold(_ALLOCATIONS, role=role, operator=wallet)


def _allocate(
    previous: Counter[int], changes: Sequence[events.Allocated | events.Released | events.Slashed]
) -> Counter[int]:
    held = previous.copy()
    for change in changes:
        held[change.job_id] += change.amount if isinstance(change, events.Allocated) else -change.amount
    return +held  # without the jobs that hold nothing


_ALLOCATIONS: Fold[Counter[int]] = Fold((events.Allocated, events.Released, events.Slashed), Counter(), _allocate)


def stake_up_to(client: ChainClient, amount: int) -> int:
    """Stake tokens until this wallet has `amount` wei of trainer stake that no job has locked. Return the wei added.

    Raises:
        RegistrationError: The wallet has too few tokens.
    """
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
    """Register on chain that the peer key `identity` acts for the client's wallet, unless it is already registered."""
    if client.training.peer_of(client.address) != identity.public_key:
        signature = sign_binding(identity, client.deployment.chain_id, client.training.address, client.address)
        client.training.bind_peer(identity.public_key, signature)


def has_joined(client: ChainClient, job_id: int) -> bool:
    """Ask the contract whether this wallet is registered as a trainer of a job, with or without a place in it."""
    return any(client.training.trainer(job_id, client.address).peer_key)


def has_applied(client: ChainClient, job_id: int) -> bool:
    """Return whether this wallet is registered as a trainer of a job, like `has_joined` but with fewer requests.

    The contract is asked only if the local events show that this wallet has ever joined the job.
    """
    has_ever_joined = client.history.latest(events.TrainerJoined, job_id=job_id, trainer=client.address)
    return bool(has_ever_joined) and has_joined(client, job_id)


def was_seated(client: ChainClient, job_id: int) -> bool:
    """Return whether this wallet has or had a place as a trainer in a job, which locks its stake until the job ends."""
    return client.training.trainer(job_id, client.address).was_seated


def closing_seconds(duration: int, window: int) -> int:
    """Return how many seconds before a job's deadline trainers stop, so that validators can certify their last steps.

    The result is `window`, the time for one phase of the validators' vote, but at most half of the job's `duration`.
    Validators decline a job whose last steps they could not check in this time.
    """
    return min(window, duration // 2)


def seconds_left(job: Job, now: int) -> int:
    """Return for how many more seconds trainers may work on a job at the chain time `now`; 0 if it is over or canceled.

    The result leaves time for validators to certify the last steps before the job's deadline.
    """
    margin = closing_seconds(job.duration, job.window)
    return 0 if job.ended_at or job.canceled_at else max(0, job.work_end - margin - now)


def require_open(client: ChainClient, job_id: int) -> None:
    """Check that this wallet may still join a job, or has joined it, as of the last refresh or poll of the events.

    Raises:
        RegistrationError: The job's sponsor admits only other trainers, or the time for training is over.
    """
    history = client.history
    named = [wallet for opened in history.find(events.TrainingOpened, job_id=job_id) for wallet in opened.trainers]
    if named and client.address not in named:
        raise RegistrationError(
            f"job {job_id} is closed, and its sponsor has not named {client.address} as a trainer",
            remedy=f"use a --wallet that `hydra-node job show {job_id}` names, or ask for a new job with this address",
        )
    if not seconds_left(job_state(history, job_id), history.now) and not has_applied(client, job_id):
        raise RegistrationError(
            f"job {job_id}: {last_phase(history, job_id)}",
            expected="a job that is open for trainers",
            remedy="see: hydra-node job list",
        )


def require_offers_left(client: ChainClient, job_id: int) -> None:
    """Raise RegistrationError if this wallet has turned down so many places in a job that it is offered no more."""
    if enrollment_of(client, job_id).has_wasted_offers(client.address):
        raise RegistrationError(
            f"this trainer has turned down {MAX_WASTED_OFFERS} places in job {job_id}",
            remedy="join another job",
        )


def join(client: ChainClient, identity: Identity, job_id: int) -> None:
    """Apply for a place as a trainer in a job, after registering the peer key `identity`. It is safe to repeat.

    Raises:
        RegistrationError: The wallet is banned, lacks stake or has joined with another peer key, or the job is closed.
    """
    client.history.refresh()
    entry = client.training.trainer(job_id, client.address)
    if entry.banned:
        raise RegistrationError(f"this trainer is banned from job {job_id}", remedy="join another job")
    require_offers_left(client, job_id)
    if not any(entry.peer_key):
        require_open(client, job_id)
        require_stake(client, job_id, unallocated_stake(client))
        bind_peer(client, identity)
        client.training.join(job_id)
    elif entry.peer_key != identity.public_key:
        raise RegistrationError(
            f"the wallet {client.address} joined job {job_id} with another peer key",
            remedy="use the data directory it joined with",
        )


def stop_waiting(client: ChainClient, job_id: int) -> bool:
    """Withdraw this wallet's application to a job, unless it has ever had a place. Return whether it was withdrawn."""
    if not has_joined(client, job_id) or was_seated(client, job_id):
        return False
    try:
        client.training.stop_waiting(job_id)
    except RevertedError:
        if not was_seated(client, job_id):
            raise
        return False  # the committee was faster
    return True


def leave_if_unused(client: ChainClient, job_id: int) -> bool:
    """Leave a job only if that frees all of this wallet's stake in it, and return whether the wallet left.

    That is so if the wallet never had a place in the job, or if training has not begun.
    """
    if stop_waiting(client, job_id):
        return True
    if not client.training.trainer(job_id, client.address).allocation or client.escrow.job(job_id).has_work:
        return False
    client.training.leave(job_id)
    return True


def leave(client: ChainClient, job_id: int) -> None:
    """Leave a job as a trainer, unless this wallet has already left.

    Once the wallet may have worked on the job, leaving is final, and its stake stays locked until the job ends.
    """
    stop_waiting(client, job_id)
    entry = client.training.trainer(job_id, client.address)
    if entry.allocation and not entry.left_at:
        client.training.leave(job_id)


def release_ended(client: ChainClient) -> None:
    """Unlock this wallet's trainer stake in all jobs that have ended, and recover the deposits of its accusations."""
    for job_id in allocations(client.history, client.address):
        if job_state(client.history, job_id).ended_at and client.training.is_releasable(job_id, client.address):
            client.training.release(job_id, client.address)
    release_bonds(client)


def release_bonds(client: ChainClient) -> None:
    """Recover the deposits that this wallet paid to accuse trainers, as far as they have become refundable."""
    for accused in client.history.find(events.Accused, accuser=client.address):
        if client.training.is_bond_releasable(accused.job_id, accused.number):
            client.training.release_bond(accused.job_id, accused.number)


def require_stake(client: ChainClient, job_id: int, staked: int, planned: int = 0) -> None:
    """Check that a trainer has, or plans to add, the stake that a job requires.

    Args:
        client: A connection to the chain.
        job_id: The training job.
        staked: The wei that the trainer has staked, and that no other job has locked.
        planned: The wei up to which the trainer is going to raise that stake.

    Raises:
        RegistrationError: Both amounts are below the job's stake.
    """
    minimum = training_terms(client.history, job_id).stake
    stake = max(planned, staked)
    if stake < minimum:
        raise RegistrationError(
            f"an unallocated trainer stake of {client.currency.format(stake)} is too small",
            expected=f"at least {client.currency.format(minimum, 'up')} for job {job_id}",
            remedy="run: "
            + client.command(f"stake {terminal.quote(client.currency.format(minimum - staked, 'up'))} --role trainer"),
        )

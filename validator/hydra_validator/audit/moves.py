"""Collect the signatures of a committee's quorum for a decision about a training job, and send it to the chain.

Such a decision is called a *move*. There are three kinds: a certificate of steps, a restart of the swarm, and a
seating, which lists the trainers that have a place in the job. `Certifier` and `SeatAllocator` decide which to make.
Each move names the digest of the previous one, its *link*, so a signature is valid only once.
"""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Annotated

import msgspec

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import Accepted, CommitteeDrawn
from hydra_node.chain.bindings.structs import Certificate, Launch, Seating
from hydra_node.chain.contracts.committee_moves import Move, move_digest, signer_of
from hydra_node.errors import HydraError
from hydra_node.events import Notice
from hydra_node.p2p.errors import MalformedFrameError, PeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.tasks import in_background
from hydra_node.p2p.transport.frames import Message
from hydra_node.protocol.jobs.certified_head import CertifiedHead, certified_head_of
from hydra_node.protocol.jobs.registration import committee_peers
from hydra_node.protocol.jobs.segments import SignedStep, encode_segment, store_evidence
from hydra_validator.audit.certifier import Certifier
from hydra_validator.audit.job_resources import JobResources
from hydra_validator.audit.replayer import work_of
from hydra_validator.audit.seating import SeatAllocator
from hydra_validator.events import ValidatorTopic

ANSWER_SECONDS = 5.0
"""How long to wait for another committee member's answer to a proposal."""
MAX_NAMED_ONLINE = 1024
"""The most trainers that a committee member may list as online when it answers a request for its signature."""
MAX_DRAFTS = 4
"""How many different certificates a validator builds at the request of any one other committee member.

To check a proposed certificate, the validator builds it too, and stores the file with its steps. This limit keeps a
hostile member from filling the disk. The count restarts with each decision of the committee on chain.
"""


class _Proposal(msgspec.Struct, frozen=True):
    """A move to follow the one with the digest `link`. Exactly one of the other fields is set."""

    link: bytes
    certificate: Certificate | None = None
    launch: Launch | None = None
    seating: Seating | None = None

    @classmethod
    def of(cls, link: bytes, move: Move) -> _Proposal:
        if isinstance(move, Certificate):
            return cls(link, certificate=move)
        if isinstance(move, Launch):
            return cls(link, launch=move)
        return cls(link, seating=move)


class _Answer(msgspec.Struct, frozen=True):
    """A member's signature, which is empty if it refuses, and the trainers that it sees online."""

    signature: bytes = b""
    online: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_NAMED_ONLINE)] = ()


@dataclass
class _NextMove:
    """What a member has prepared since the last certificate or restart.

    Attributes:
        drafts: The certificates whose segments it has stored, by step.
        drafts_for: How many drafts each other member has asked for.
        also_online: The trainers that other members have named in their refusals. They count for rosters only.
        due_at: The monotonic time of this member's turn to propose each kind of move.
    """

    drafts: dict[int, Certificate] = field(default_factory=dict)
    drafts_for: Counter[str] = field(default_factory=Counter)
    also_online: set[str] = field(default_factory=set)
    due_at: dict[type[Move], float] = field(default_factory=dict)


class MoveProposer:
    """Gets a training job's certificates, restarts and seatings on chain, on behalf of one committee member.

    Each such *move* needs the signatures of a quorum of the committee. This class proposes moves to the other members,
    and signs those of their proposals with which the `certifier` or the allocator of `seats` agrees.
    """

    def __init__(self, resources: JobResources, certifier: Certifier, seats: SeatAllocator) -> None:
        self._seats = seats
        self._resources = resources
        self._certifier = certifier
        self._job_id = resources.job_id
        self._node = resources.services.host.node
        self._watch = resources.services.watch
        self._client = self._watch.client
        self._protocol = f"{resources.protocol}/moves"
        self._steps: dict[int, SignedStep] = {}  # checked, but not certified yet
        self._next = _NextMove()
        self._digest = b""  # of the move that `_signatures` are for
        self._signatures: dict[str, bytes] = {}

    def on_head(self, head: CertifiedHead) -> None:
        """Record the job's certified progress as it is now on chain, and drop the proposals that this has made
        obsolete.
        """
        previous = self._certifier.head
        if head.link == previous.link:
            return
        if head.is_level_with(previous):
            self._next.due_at.pop(Seating, None)  # the other timers run on, or seatings could put off a certificate
        else:
            self._next = _NextMove()
            self._steps = {number: step for number, step in self._steps.items() if number >= head.step}
        self._certifier.on_head(head, time.monotonic())

    def mark_checked(self, step: SignedStep, state_digest: bytes) -> None:
        """Record that a step has passed this member's checks, so that a later certificate may include it.

        `state_digest` is the digest of the training state after the step.
        """
        self._steps[step.record.step] = step
        self._certifier.on_checked(work_of(step.record), state_digest, time.monotonic())

    async def propose_if_due(self) -> None:
        """Propose a change of trainers, a restart or a certificate if one is due, and send it if a quorum signs it."""
        # Seats come first, so that a roster includes the newcomers. A disputed seating holds up no other move.
        seating = self._seats.propose()
        if seating is not None and await self._propose(self._certifier.head, self._next, seating):
            return
        head = self._certifier.head
        prepared = self._next
        now = time.monotonic()
        move: Move | None = self._certifier.launch_to_start(now, prepared.also_online)
        if move is None:
            step = self._certifier.step_to_certify(now)
            move = None if step is None else await self._draft(step)
        if move is not None:
            await self._propose(head, prepared, move)

    async def _propose(self, head: CertifiedHead, prepared: _NextMove, move: Move) -> bool:
        """Try to get a move on chain after `head`, and return whether any member's move now follows `head`.

        Members wait their turn, so that usually only one pays the gas.
        """
        now = time.monotonic()
        if now < prepared.due_at.setdefault(type(move), now + self._turn_seconds(head)):
            return False
        try:
            signatures = await self._collect_signatures(head.link, move)
            if signatures is None:
                return False
            if await self._watch.call(self._send, head.link, move, signatures):
                self._announce(head, move)
        except HydraError as error:
            self._resources.report(Notice(f"could not move the head: {error}"))
            return False
        return True

    @contextlib.contextmanager
    def answering(self) -> Iterator[None]:
        """Answer the other committee members' requests for signatures while the context is active."""
        unregister = self._node.handle(self._protocol, self._answer)
        try:
            yield
        finally:
            unregister()

    async def _answer(self, peer: PeerId, message: Message) -> Message:
        wallets = {bound: wallet for wallet, bound in committee_peers(self._client, self._job_id).items()}
        if peer not in wallets:
            raise MalformedFrameError("only members of the committee propose moves")
        try:
            proposal = msgspec.msgpack.decode(message.body, type=_Proposal)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise MalformedFrameError(f"malformed proposal: {error}") from error
        move = proposal.certificate or proposal.launch or proposal.seating
        follows_head = proposal.link == self._certifier.head.link
        signature = b""
        if move is not None and follows_head and await self._endorses(wallets[peer], move):
            signature = self._client.sign_message(
                move_digest(self._client.deployment, self._job_id, proposal.link, move)
            )
        online = tuple(self._certifier.trainers.online)[:MAX_NAMED_ONLINE]
        return Message(msgspec.msgpack.encode(_Answer(signature, online)))

    async def _endorses(self, proposer: str, move: Move) -> bool:
        if isinstance(move, Seating):
            return self._seats.endorses(move)
        if isinstance(move, Launch):
            return self._certifier.endorses(move, time.monotonic())
        if self._certifier.certifiable(move.step) is None:
            return False
        if move.step not in self._next.drafts:
            self._next.drafts_for[proposer] += 1
            if self._next.drafts_for[proposer] > MAX_DRAFTS:
                return False
        return move == await self._draft(move.step)

    async def _draft(self, step: int) -> Certificate | None:
        """Return the certificate up to `step`, or None if this member would not sign it.

        The file with its steps is stored first, because a signer must be able to serve it.
        """
        position = self._certifier.certifiable(step)
        if position is None:
            return None
        ipfs = self._resources.services.host.ipfs
        drafts = self._next.drafts
        if step not in drafts or drafts[step].record != position.record:
            data = encode_segment([self._steps[number] for number in range(self._certifier.head.step, step)])
            cid = await self._resources.transfer(lambda: store_evidence(ipfs, [memoryview(data)], self._resources.tag))
            drafts[step] = Certificate(step, position.record, position.state, cid)
        return drafts[step]

    def _turn_seconds(self, head: CertifiedHead) -> float:
        """Return how long to wait for the members before this one. The order rotates, and no wait causes a stall."""
        members = sorted(self._weights())
        moves = len(head.restarts) + len(head.certifications) + head.seatings
        order = sorted(members, key=lambda wallet: (members.index(wallet) + moves) % len(members))
        earlier = order[: order.index(self._client.address)]
        # A member that does not answer polls will propose nothing, and trainers would wait out each of its turns.
        peers = committee_peers(self._client, self._job_id)
        rank = sum(peers.get(wallet) in self._resources.sources.statuses for wallet in earlier)
        return min(rank * self._watch.turn_seconds, self._certifier.timing.patience * rank / (rank + 2))

    async def _collect_signatures(self, link: bytes, move: Move) -> list[bytes] | None:
        """Ask those that have not signed yet. Return as soon as a quorum has, so that no absent member delays it."""
        digest = move_digest(self._client.deployment, self._job_id, link, move)
        if digest != self._digest:
            self._digest = digest
            self._signatures = {self._client.address: self._client.sign_message(digest)}
        body = msgspec.msgpack.encode(_Proposal.of(link, move))
        peers = committee_peers(self._client, self._job_id)
        requests = [self._ask(wallet, peer, body) for wallet, peer in peers.items() if wallet not in self._signatures]
        async with in_background(*requests) as tasks:
            pending = set(tasks)
            while pending and self._quorum() is None:
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        return self._quorum()

    async def _ask(self, wallet: str, peer: PeerId, body: bytes) -> None:
        try:
            response = await self._node.request(peer, self._protocol, body, timeout=ANSWER_SECONDS)
            answer = msgspec.msgpack.decode(response.body, type=_Answer)
        except PeerError, msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return  # it is asked again with the next proposal
        if signer_of(self._digest, answer.signature) == wallet:
            self._signatures[wallet] = answer.signature
        # The names come from a peer, so their number and length are bounded.
        elif len(self._next.also_online) < MAX_NAMED_ONLINE**2:
            self._next.also_online.update(name for name in answer.online if len(name) == len(wallet))

    def _quorum(self) -> list[bytes] | None:
        """Return the fewest signatures that make a quorum, in the contract's order, or None if they do not suffice."""
        weights = self._weights()
        missing = self._watch.find(CommitteeDrawn, job_id=self._job_id)[-1].committee.quorum
        signers = []
        for wallet in sorted(self._signatures, key=weights.__getitem__, reverse=True):
            if missing > 0:
                signers.append(wallet)
                missing -= weights[wallet]
        if missing > 0:
            return None
        # The contract requires ascending addresses, so that no signature can count twice.
        return [self._signatures[wallet] for wallet in sorted(signers, key=str.lower)]

    def _weights(self) -> Mapping[str, int]:
        draw = self._watch.find(CommitteeDrawn, job_id=self._job_id)[-1].committee.draw
        return {event.validator: event.weight for event in self._watch.find(Accepted, job_id=self._job_id, draw=draw)}

    def _send(self, link: bytes, move: Move, signatures: list[bytes]) -> bool:
        """Send a signed move, and return False if another member's move got on chain first."""
        history = self._client.history
        try:
            if isinstance(move, Certificate):
                self._client.training.certify(self._job_id, move, b"".join(signatures))
            elif isinstance(move, Seating):
                self._client.training.seat(self._job_id, move, b"".join(signatures))
            else:
                self._client.training.restart(self._job_id, move, b"".join(signatures))
        except RevertedError:
            history.refresh()
            if certified_head_of(history, self._job_id).link == link:
                raise
            return False  # another member was faster
        history.refresh()
        return True

    def _announce(self, head: CertifiedHead, move: Move) -> None:
        report = self._resources.report
        if isinstance(move, Certificate):
            text = f"certified {move.step:,} of {self._resources.spec.steps:,} steps"
            report(Notice(text, ValidatorTopic.CERTIFIED, details={"steps": move.step}))
        elif isinstance(move, Seating):
            report(Notice(f"assigned {len(move.trainers)} of {self._resources.spec.seats} seats"))
        else:
            report(Notice(f"launch {head.launch + 1} begins at step {head.step:,}", ValidatorTopic.RESTARTED))

"""Collect the committee's signatures for a move of the head, and send it in one transaction."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Annotated

import msgspec

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import Accepted, CommitteeDrawn
from hydra_node.chain.bindings.structs import Attempt, Certificate
from hydra_node.chain.contracts.moves import Move, move_digest, signer_of
from hydra_node.p2p.errors import MalformedFrameError, PeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.frames import Message
from hydra_node.protocol.jobs.admission import committee_peers
from hydra_node.protocol.jobs.head import head_of
from hydra_validator.committee.judge import Services

ANSWER_SECONDS = 5.0
MAX_NAMED_ONLINE = 1024


class Proposal(msgspec.Struct, frozen=True):
    """A move to follow the one with the digest `link`. Exactly one of the other fields is set."""

    link: bytes
    certificate: Certificate | None = None
    attempt: Attempt | None = None


class Answer(msgspec.Struct, frozen=True):
    """A member's signature, which is empty if it refuses, and the trainers that it sees online."""

    signature: bytes = b""
    online: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_NAMED_ONLINE)] = ()


Endorse = Callable[[str, bytes, Move], Awaitable[bool]]
"""Decides whether to sign a move, given the proposer's wallet and the link that the move follows."""


class Moves:
    """One member's part in the moves of one job.

    Args:
        services: The validator's services.
        job_id: The job.
        protocol: The name under which members exchange proposals.

    Attributes:
        also_online: The trainers that other members have named since the head last moved.
    """

    def __init__(self, services: Services, job_id: int, protocol: str) -> None:
        self.also_online: set[str] = set()
        self._node = services.host.node
        self._watch = services.watch
        self._client = services.watch.client
        self._job_id = job_id
        self._protocol = protocol
        self._link = self._digest = b""
        self._signatures: dict[str, bytes] = {}

    @contextlib.contextmanager
    def answering(self, endorse: Endorse, online: Callable[[], frozenset[str]]) -> Iterator[None]:
        """Answer the other members' proposals while the context is active."""

        async def answer(peer: PeerId, message: Message) -> Message:
            wallets = {bound: wallet for wallet, bound in committee_peers(self._client, self._job_id).items()}
            if peer not in wallets:
                raise MalformedFrameError("only members of the committee propose moves")
            try:
                proposal = msgspec.msgpack.decode(message.body, type=Proposal)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
                raise MalformedFrameError(f"malformed proposal: {error}") from error
            move, signature = proposal.certificate or proposal.attempt, b""
            if move is not None and await endorse(wallets[peer], proposal.link, move):
                signature = self._client.sign_message(self._digest_of(proposal.link, move))
            return Message(msgspec.msgpack.encode(Answer(signature, tuple(online())[:MAX_NAMED_ONLINE])))

        unregister = self._node.handle(self._protocol, answer)
        try:
            yield
        finally:
            unregister()

    def rank(self, moves: int) -> int:
        """Return this member's place in the order in which members propose, after that many `moves`."""
        members = sorted(self._weights())
        return (members.index(self._client.address) + moves) % len(members)

    async def propose(self, link: bytes, move: Move) -> bool:
        """Ask the members that have not signed yet, and send the move if a quorum has. Return whether it was sent."""
        digest = self._digest_of(link, move)
        if link != self._link:
            self._link, self.also_online = link, set()
        if digest != self._digest:
            self._digest, self._signatures = digest, {self._client.address: self._client.sign_message(digest)}
        if self._quorum() is None:
            await self._ask_all(link, move)
        signatures = self._quorum()
        if signatures is None:
            return False
        return await self._watch.call(self._send, link, move, signatures)

    async def _ask_all(self, link: bytes, move: Move) -> None:
        """Return as soon as a quorum has signed, so that an absent member delays nothing."""
        proposal = Proposal(link, certificate=move) if isinstance(move, Certificate) else Proposal(link, attempt=move)
        body = msgspec.msgpack.encode(proposal)
        peers = committee_peers(self._client, self._job_id)
        async with asyncio.TaskGroup() as group:
            requests = [
                group.create_task(self._ask(wallet, peer, body))
                for wallet, peer in peers.items()
                if wallet not in self._signatures
            ]
            pending = set(requests)
            while pending and self._quorum() is None:
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for request in pending:
                request.cancel()

    async def _ask(self, wallet: str, peer: PeerId, body: bytes) -> None:
        try:
            response = await self._node.request(peer, self._protocol, body, timeout=ANSWER_SECONDS)
            answer = msgspec.msgpack.decode(response.body, type=Answer)
        except (PeerError, msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return  # it is asked again with the next proposal
        if signer_of(self._digest, answer.signature) == wallet:
            self._signatures[wallet] = answer.signature
        elif len(self.also_online) < MAX_NAMED_ONLINE**2:
            self.also_online.update(name for name in answer.online if len(name) == len(wallet))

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
        return [self._signatures[wallet] for wallet in sorted(signers, key=str.lower)]

    def _weights(self) -> Mapping[str, int]:
        draw = self._watch.find(CommitteeDrawn, job_id=self._job_id)[-1].committee.draw
        return {event.validator: event.weight for event in self._watch.find(Accepted, job_id=self._job_id, draw=draw)}

    def _send(self, link: bytes, move: Move, signatures: list[bytes]) -> bool:
        registry, history = self._client.training, self._client.history
        try:
            if isinstance(move, Certificate):
                registry.certify(self._job_id, move, b"".join(signatures))
            else:
                registry.restart(self._job_id, move, b"".join(signatures))
        except RevertedError:
            history.refresh()
            if head_of(history, self._job_id).link == link:
                raise
            return False  # another member was faster
        history.refresh()
        return True

    def _digest_of(self, link: bytes, move: Move) -> bytes:
        return move_digest(self._client.deployment, self._job_id, link, move)

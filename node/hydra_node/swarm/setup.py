"""Comparison of a member's setup with that of the others, so that a difference is an error with a name."""

import asyncio
import contextlib
import hashlib
import time
from collections.abc import Callable, Iterator, Mapping

import msgspec

from hydra_node.allreduce.runtime.rendezvous import Rendezvous
from hydra_node.p2p.errors import PeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Message
from hydra_node.swarm.errors import SetupMismatchError

POLL_SECONDS = 1.0
REQUEST_SECONDS = 2.0
_SHOWN = 200


class Setup(msgspec.Struct, frozen=True):
    """Descriptions by name. All members must agree on `shared`, and those that start a swarm on `initial` too."""

    shared: dict[str, str]
    initial: dict[str, str]
    created_at: int = msgspec.field(default_factory=time.time_ns)
    in_swarm: bool = False

    @classmethod
    def of(cls, shared: Mapping[str, str], initial: Mapping[str, str]) -> "Setup":
        """Replace long descriptions by their digests."""
        return cls(_shorten(shared), _shorten(initial))

    def swarm_id(self, secret: bytes) -> bytes:
        """Return an identifier that keeps members with other setups out, even if they have not noticed yet."""
        return hashlib.sha256(secret + msgspec.json.encode(self.shared, order="sorted")).digest()

    def check(self, theirs: "Setup", owner: str) -> None:
        """Raise SetupMismatchError, with the names of the differences, unless `theirs` agrees."""
        here, there = (each.shared if theirs.in_swarm else each.shared | each.initial for each in (self, theirs))
        names = [name for name in here | there if here.get(name) != there.get(name)]
        if names:
            found = "; ".join(f"{name} ({here.get(name)} here, {there.get(name)} there)" for name in names)
            raise SetupMismatchError(
                f"this process differs from {owner} in: {found}",
                remedy="run the same program on all members, with the same seed if it creates such values at random",
            )


class SetupCheck:
    """Answers with this member's `setup`, and asks the other holders of the `secret` for theirs until `in_swarm`."""

    def __init__(self, node: PeerNode, secret: bytes, setup: Setup, in_swarm: Callable[[], bool]) -> None:
        self._node = node
        self._setup = setup
        self._in_swarm = in_swarm
        self._rendezvous = Rendezvous(node, secret)

    @contextlib.contextmanager
    def serving(self) -> Iterator[None]:
        async def answer(_peer: PeerId, _request: Message) -> Message:
            return Message(msgspec.json.encode(msgspec.structs.replace(self._setup, in_swarm=self._in_swarm())))

        with contextlib.ExitStack() as stack:
            stack.callback(self._rendezvous.withdraw)
            stack.callback(self._node.handle(self._rendezvous.protocol, answer))
            yield

    async def compare(self) -> None:
        """Raise SetupMismatchError if a peer that is in a swarm, or was there first, has another setup."""
        async with asyncio.TaskGroup() as tasks:
            answers = {peer: tasks.create_task(self._ask(peer)) for peer in await self._rendezvous.find()}
        for peer, answer in answers.items():
            theirs = answer.result()
            if theirs is None or self._in_swarm():
                continue
            if theirs.in_swarm or theirs.created_at <= self._setup.created_at:
                self._setup.check(theirs, peer)

    async def watch(self) -> None:
        """Repeat `compare` until this member is in a swarm."""
        while not self._in_swarm():
            await asyncio.sleep(POLL_SECONDS)
            await self.compare()

    async def _ask(self, peer: PeerId) -> Setup | None:
        try:
            response = await self._node.request(peer, self._rendezvous.protocol, timeout=REQUEST_SECONDS)
            return msgspec.json.decode(response.body, type=Setup)
        except (PeerError, msgspec.DecodeError, RecursionError):
            return None  # announcements outlive their peers


def _shorten(texts: Mapping[str, str]) -> dict[str, str]:
    return {
        name: text if len(text) <= _SHOWN else hashlib.sha256(text.encode()).hexdigest() for name, text in texts.items()
    }

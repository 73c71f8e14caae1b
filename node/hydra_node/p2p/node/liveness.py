"""Who of the known peers is still there: a few are called now and then, and who has left is forgotten.

Only a machine that answers without the peer shows that the peer has left. Silence may be this machine's own, when it is
offline: then the last known peers are the way back. So the silent ones that were heard last are kept, and while nobody
at all answers no call counts.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from enum import Enum, auto

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.errors import PeerError, WrongPeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.reachability import dial
from hydra_node.p2p.transport.peerstore import PeerStore

PAUSE_SECONDS = 120.0
"""Between rounds: so a peer that is started anew has some minutes until it is forgotten."""
TOGETHER = 16
CALLS = 3
"""How many calls in a row a peer misses before it may be forgotten."""
MAX_SILENT = 64


class Answer(Enum):
    """What is found where a peer was known to listen."""

    HERE = auto()
    LEFT = auto()
    SILENT = auto()


async def call(address: PeerAddress) -> Answer:
    """Dial a peer where it was known to listen. A relay that answers does not say whether the peer is there."""
    at = address if address.relay is None else PeerAddress(address.host, address.port, address.relay)
    try:
        await dial(at)
    except (ConnectionRefusedError, WrongPeerError):
        return Answer.LEFT
    except (OSError, PeerError):
        return Answer.SILENT
    return Answer.HERE if address.relay is None else Answer.SILENT


class RollCall:
    """Calls the peers of a book in turn, for the peer `me`.

    `connected` gives those that need no call; `lasting` are never forgotten.
    """

    def __init__(
        self,
        me: PeerId,
        book: PeerStore,
        connected: Callable[[], Collection[PeerId]],
        lasting: Collection[PeerId] = (),
        call: Callable[[PeerAddress], Awaitable[Answer]] = call,
    ) -> None:
        self._me = me
        self._book = book
        self._connected = connected
        self._lasting = lasting
        self._call = call
        self._missed: dict[PeerId, int] = {}
        """Calls missed in a row; who was called last is at the end."""
        self._here: set[PeerId] = set()
        """Who answered the last call."""

    async def run(self) -> None:
        """Call some, now and then, until cancelled."""
        while True:
            await asyncio.sleep(PAUSE_SECONDS)
            await self.round()

    async def round(self) -> None:
        """Call those whose turn it is."""
        turn = self._turn()
        answers = dict(zip(turn, await asyncio.gather(*map(self._find, turn)), strict=True))
        here = {peer for peer, answer in answers.items() if answer is Answer.HERE}
        self._here = self._here.intersection(self._missed).difference(turn) | here
        alone = not (self._here or self._connected())
        for peer in turn:
            missed = self._missed.pop(peer)
            self._missed[peer] = 0 if peer in here else missed + (not alone)
        if not alone:
            self._forget({peer for peer, answer in answers.items() if answer is Answer.LEFT})

    def _turn(self) -> list[PeerId]:
        """Of those that are not connected, some that were never called or not for longest."""
        connected = {self._me, *self._connected()}
        absent = dict.fromkeys(peer for peer in self._book.peers() if peer not in connected)
        called = {peer: missed for peer, missed in self._missed.items() if peer in absent}
        self._missed = {peer: 0 for peer in absent if peer not in called} | called
        return list(self._missed)[:TOGETHER]

    async def _find(self, peer: PeerId) -> Answer:
        """Call a peer at all its addresses. If it is at one of them, those that it has left are forgotten."""
        addresses = self._book.get(peer)
        answers = await asyncio.gather(*map(self._call, addresses))
        left = [address for address, answer in zip(addresses, answers, strict=True) if answer is Answer.LEFT]
        if Answer.HERE in answers:
            self._book.forget(left)
            return Answer.HERE
        return Answer.LEFT if len(left) == len(addresses) else Answer.SILENT

    def _forget(self, left: Collection[PeerId]) -> None:
        """Forget who missed its calls: those that have left, and of the silent ones those heard longest ago."""
        missing = [peer for peer in self._book.peers() if self._missed.get(peer, 0) >= CALLS]
        silent = [peer for peer in missing if peer not in left]
        for peer in {*left, *silent[MAX_SILENT:]}.intersection(missing).difference(self._lasting, self._connected()):
            self._book.forget(self._book.get(peer))

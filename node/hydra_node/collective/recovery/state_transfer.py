"""Whether the state here is the one that the members agreed on; where it is not, another member's is fetched."""

import logging
from collections.abc import Iterable

from hydra_node.collective.errors import InvalidCertificateError, InvalidRecordError, MalformedMessageError
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.context import Context
from hydra_node.collective.protocol.log import Log
from hydra_node.collective.recovery.learner import in_turn
from hydra_node.collective.recovery.state_download import StateDownload

log = logging.getLogger(__name__)

STATE_BEATS = 20
CHUNK_BEATS = 8
"""After so long without a chunk it may be lost."""
MAX_SOURCES = 4


class StateTransfer:
    """Follows the workload from state to state. One state is fetched at a time, from one member or from several.

    Only those who were asked may send it, and several only as long as none was false: who was it would remain unknown.
    The last one `took` so many seconds.
    """

    def __init__(self, context: Context) -> None:
        self.took = 0.0
        self._context = context
        self._moves = 0
        self._epoch = 0
        self._agreed: dict[int, bytes] = {}
        self._asked = False
        self._due = float("-inf")
        self._patience = STATE_BEATS * context.options.beat
        self._peers: tuple[str, ...] = ()
        self._tried: set[str] = set()
        self._invited: set[str] = set()
        self._download: StateDownload | None = None
        self._heard = 0.0
        self._shared = False
        self._donor: str | None = None
        self._wrong = self._lost = False

    def moving(self) -> None:
        """The workload is told to go to another state, to that of others or by a step."""
        self._moves += 1
        self._context.settled = False

    def moved(self, digest: bytes) -> None:
        """It has done one of those moves, to the state with this digest (empty: unknown)."""
        self._moves -= 1
        self._context.settled = self._moves == 0
        self._context.state_digest = digest
        self._lost = False

    def refused(self) -> str | None:
        """It could not do one of those moves; returns who gave the state, once, if it was a single one."""
        self._moves -= 1
        self._wrong = self._lost = True
        donor, self._donor = self._donor, None
        return donor

    def agreed(self, step: int, digest: bytes) -> None:
        """The members computed `step` from the state with this digest."""
        self._agreed[step] = digest

    def check(self, step: int, members: Iterable[str], now: float) -> None:
        """Asks one of `members` for the state if that before `step`, which is here to stay, is not the agreed one."""
        if not self._context.settled:
            return
        self._agreed = {known: digest for known, digest in self._agreed.items() if known >= step}
        mine, agreed = self._context.state_digest, self._agreed.get(step, b"")
        if mine and agreed and mine != agreed:
            log.warning("the state before step %d differs from the others': fetching theirs", step)
            self.go_over(members, now)

    def go_over(self, peers: Iterable[str], now: float) -> None:
        """The state here is not that of `peers`, so one of them is asked for theirs."""
        self._wrong = True
        self.ask(peers, now)

    def change_epoch(self, epoch: int, peer: str, now: float) -> None:
        """`peer` is in a newer epoch: it is asked at once, however long others were asked in vain."""
        if epoch > self._epoch:
            self._epoch = epoch
            self._due, self._patience = float("-inf"), STATE_BEATS * self._context.options.beat
        self.ask((peer,), now)

    def ask(self, peers: Iterable[str], now: float) -> None:
        """Asks one of `peers` for the state, and another one if nothing comes for long: each time twice as long.

        Nor does it ask sooner because somebody says again that this member is behind, if the state was of no use.
        """
        if now < self._due and (self._asked or not self._wrong):
            return
        self._peers = self._fit(peers)
        if not self._peers:
            return
        self._asked = True
        self._due = now + self._patience
        self._patience *= 2
        self._leave_sources()
        if self._tried >= set(self._peers):
            self._tried.clear()
        donor = in_turn(self._context.me, set(self._peers) - self._tried, int(now))[0]
        self._tried.add(donor)
        self._invited = {donor}
        self._context.send((donor,), msg.StateRequest())

    def beat(self, now: float) -> None:
        """Asks again for what did not come, and others for help where it takes long."""
        if (self._asked or self._lost) and now >= self._due:
            self.ask(self._peers, now)
        elif self._download is not None:
            self._speed_up(self._download, now)

    def offered(self, sender: str, offer: msg.StateOffer, own: Log, now: float) -> None:
        """`sender` keeps a state: it is fetched if it is of use here, or is on its way already."""
        given = self._proven(offer) if self._asked and sender in self._invited else None
        if given is not None and given.genesis == own.genesis and given.step == offer.step:
            download = self._download
            if download is None or (not download.sources and not download.is_of(given.head, offer.size)):
                if self._place(given, own) is not None:
                    self._download = self._begin(sender, given, offer.size, now)
                self._asked = self._download is not None
            elif given.head == download.given.head and not download.is_of(given.head, offer.size):
                log.warning("%s and %s offer other states for step %d", sender, download.sources, given.step)
                self._wrong = True
                self._leave_sources()
                self._due = float("-inf")
        if given is None or self._download is None or not self._download.is_of(given.head, offer.size):
            self._context.send((sender,), msg.Fetched(step=offer.step))
            return
        self._download.add(sender)
        self._go_on(self._download, now)

    def take(self, sender: str, chunk: msg.Chunk, own: Log, now: float) -> tuple[Log, memoryview] | None:
        """With the last chunk: the state, and the log that leads to it: the own one, if it is at the same place.

        None, too, if a step was committed meanwhile: who still needs a state then asks anew. But where it takes several
        steps to arrive, none will ever be in time: then this member must go back and follow.
        """
        download = self._download
        if download is None or chunk.step != download.given.step:
            return None
        sources = download.sources
        if not download.take(sender, chunk.start, chunk.payload[0], now):
            if download.sources != sources:
                self._refuse(sender, "a chunk does not fit")
            return None
        self._heard = now
        self._due = now + self._patience
        if not download.done:
            self._go_on(download, now)
            return None
        self._context.send(download.sources, msg.Fetched(step=chunk.step))
        self._asked, self._download = False, None
        self.took = now - download.began
        place = self._place(download.given, own)
        if place is None:
            return None
        self._donor = sender if download.givers == {sender} else None
        self._tried.clear()
        self._wrong = False
        self._due, self._patience = float("-inf"), STATE_BEATS * self._context.options.beat
        return place, download.state.data

    def gone(self, peer: str) -> None:
        """What `peer` has not sent is asked of others with the next beat."""
        if self._download is not None and peer in self._download.sources:
            self._download.drop(peer)
            if not self._download.sources:
                self._due = float("-inf")

    def _leave_sources(self) -> None:
        """What is here of a state is of use if it is offered again, unless it may be false."""
        if self._download is None:
            return
        self._context.send(self._download.sources, msg.Fetched(step=self._download.given.step))
        for source in self._download.sources:
            self._download.drop(source)
        if self._wrong:
            self._download = None

    def _begin(self, sender: str, given: Log, size: int, now: float) -> StateDownload | None:
        try:
            self._heard, self._shared = now, False
            return StateDownload(given, size, now)
        except (MemoryError, ValueError):
            self._refuse(sender, f"this machine has no memory for {size} bytes")
            return None

    def _refuse(self, sender: str, why: str) -> None:
        """Never asks `sender` again, and another one soon if nobody else sends it."""
        log.warning("the state that %s offers is refused: %s", sender, why)
        self._context.distrusted.add(sender)
        if self._download is None or not self._download.sources:
            self._due = float("-inf")

    def _go_on(self, download: StateDownload, now: float) -> None:
        for source, start, stop in download.questions(now):
            self._context.send((source,), msg.ChunkRequest(step=download.given.step, start=start, stop=stop))

    def _speed_up(self, download: StateDownload, now: float) -> None:
        """Asks again for what is late or lost; asks for help, once, who may still have the same state."""
        beat = self._context.options.beat
        if now >= self._heard + CHUNK_BEATS * beat:
            self._heard = now
            download.repeat()
        self._go_on(download, now)
        if self._wrong or self._shared or now < download.began + beat or download.seconds_left(now) < beat:
            return
        self._shared = True
        others = set(self._fit((*self._peers, *download.given.view.members))) - set(download.sources)
        helpers = in_turn(self._context.me, others)[: MAX_SOURCES - 1]
        self._invited |= set(helpers)
        self._context.send(helpers, msg.StateRequest(step=download.given.step))

    def _fit(self, peers: Iterable[str]) -> tuple[str, ...]:
        unfit = {self._context.me, *self._context.distrusted}
        return tuple(peer for peer in peers if peer not in unfit)

    def _proven(self, offer: msg.StateOffer) -> Log | None:
        """The log that an offered state belongs to."""
        context = self._context
        try:
            proof = msg.unpack_entries(offer.payload)
            return Log.at_border(context.swarm, context.keys, context.options.history_bytes, proof, context.rule)
        except (InvalidRecordError, InvalidCertificateError, MalformedMessageError) as error:
            log.warning("a state is refused: %s", error)
            return None

    def _place(self, given: Log, own: Log) -> Log | None:
        """The log to go on with from a given state; None if it is of no use here."""
        mine = own.border(given.step)
        if mine is None or mine.head != given.head:
            return given if (given.view.epoch, given.height) > (own.view.epoch, own.height) else None
        if not self._wrong:
            # somebody only said that this member was behind: it keeps what it has computed itself
            return None
        late = own.step - given.step
        if late == 1 and not self._lost:
            return None
        return own if late == 0 else given

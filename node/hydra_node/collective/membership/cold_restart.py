"""Coming back when all were gone at once: from what an earlier run of this peer has kept.

Such a run has no vote, because it has forgotten what the earlier one voted for. If somebody is at work it follows, as
any newcomer does. If not, those who came back go on through the chain: a takeover begins an epoch, in which no old vote
counts.
"""

import logging

from hydra_node.collective.errors import InvalidCertificateError, InvalidRecordError, MalformedMessageError
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.context import Context
from hydra_node.collective.protocol.log import Log
from hydra_node.p2p.transport.frames import Buffer

log = logging.getLogger(__name__)


class ColdRestart:
    """Knows whether this run came back with something, and when it last heard of somebody at work."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._epoch: int | None = None
        self._heard = float("-inf")

    def begin(self, kept: Buffer, now: float) -> tuple[Log, memoryview] | None:
        """The log and the state that were kept; None if they are of no use."""
        context = self._context
        try:
            proof, state = msg.unpack_state((memoryview(kept),))
            own = Log.at_border(context.swarm, context.keys, context.options.history_bytes, proof, context.rule)
        except (InvalidRecordError, InvalidCertificateError, MalformedMessageError) as error:
            log.warning("what an earlier run kept is of no use: %s", error)
            return None
        self._epoch, self._heard = context.rule().epoch, now
        return own, state

    def give_up(self) -> None:
        """What was kept is no state that the workload can take over: this run is a newcomer like any other."""
        self._epoch = None

    def note(self, sender: str, message: msg.Message, own: Log, now: float) -> None:
        """Who came back, too, only says where it stands, or asks; all else comes from somebody who is at work."""
        match message:
            case msg.Status():
                at_work = message.incarnation == own.view.incarnation(sender)
            case _:
                at_work = isinstance(message, msg.Committed | msg.Behind | msg.StateOffer | msg.Chunk)
        if at_work:
            self._heard = now

    def is_alone(self, now: float) -> bool:
        """Whether this run came back and finds nobody at work."""
        return self._epoch is not None and now >= self._heard + self._context.options.silence

    def may_begin(self, epoch: int) -> bool:
        """Whether it is sure that no earlier run of this peer has begun `epoch`, and gone further in it."""
        return self._epoch is not None and self._epoch < epoch

"""Restart from a local checkpoint after all members have failed.

A restarted peer has lost its votes, so it cannot vote. If the swarm is active it joins as a learner. Otherwise the
restarted peers resume through `quorum_recovery`, or, if the swarm has a roster, wait for it to be replaced.
"""

import logging

from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.errors import InvalidCertificateError, InvalidRecordError, MalformedMessageError
from hydra_node.p2p.transport.frames import Buffer

log = logging.getLogger(__name__)


class ColdRestart:
    """Tracks whether this incarnation resumed from a checkpoint and when it last saw an active member."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._resumed = False
        self._last_seen = float("-inf")

    def load(self, checkpoint: Buffer, now: float) -> tuple[Log, memoryview] | None:
        """Return a checkpoint's log and state, or None if it is invalid."""
        try:
            proof, state = msg.unpack_state((memoryview(checkpoint),))
            restored = self._context.log_from_proof(proof)
        except (InvalidRecordError, InvalidCertificateError, MalformedMessageError) as error:
            log.warning("ignoring invalid local checkpoint: %s", error)
            return None
        self._resumed, self._last_seen = True, now
        return restored, state

    def abandon(self) -> None:
        """Continue as a fresh peer, because the workload could not restore the checkpoint."""
        self._resumed = False

    def observe(self, sender: str, message: msg.Message, local_log: Log, now: float) -> None:
        """Record evidence of an active member. Other restarted peers send only heartbeats and requests."""
        match message:
            case msg.Status():
                active = message.incarnation == local_log.view.incarnation(sender)
            case _:
                active = isinstance(message, msg.Committed | msg.Behind | msg.StateOffer | msg.Chunk)
        if active:
            self._last_seen = now

    def is_alone(self, now: float) -> bool:
        """Return whether this incarnation resumed from a checkpoint and sees no active member."""
        return self._resumed and now >= self._last_seen + self._context.options.failure_timeout

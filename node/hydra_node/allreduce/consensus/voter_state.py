"""A member's consensus state at the current log height."""

from hydra_node.allreduce.consensus.early_messages import EarlyMessages
from hydra_node.allreduce.consensus.proposer import Proposer
from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Log

EARLY_HEIGHTS = 2


class VoterState:
    """The current `slot` and `proposer`; both are None if this member is not a voter at this height."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.early = EarlyMessages()
        self.slot: Slot | None = None
        self.proposer: Proposer | None = None

    def close(self) -> None:
        self.slot = self.proposer = None

    def open(self, proposer: Proposer) -> None:
        self.slot, self.proposer = proposer.slot, proposer

    def receive(self, sender: str, message: msg.Fenced, local_log: Log, now: float) -> None:
        """Route a message to the current slot; buffer those for the next heights and drop stale ones."""
        if local_log.height < message.height <= local_log.height + EARLY_HEIGHTS:
            self.early.add(sender, message, {*local_log.view.members, *self._context.joining})
            return
        if isinstance(message, msg.Report) and message.telemetry is not None and sender in local_log.view.members:
            self._context.telemetry[sender] = message.telemetry
        # Fence by height and view; the slot fences by attempt.
        if (
            self.slot is None
            or self.proposer is None
            or (message.height, message.view) != (local_log.height, local_log.view.number)
        ):
            return
        if isinstance(message, msg.Promise | msg.Report):
            self.proposer.receive(sender, message, now)
        elif isinstance(message, msg.Resend):
            self.proposer.resend(sender, message)
        else:
            self.slot.receive(sender, message, now)

    def forget(self, peer: str) -> None:
        """Discard `peer`'s buffered messages and abandon the current attempt."""
        self.early.forget(peer)
        if self.slot is not None and self.proposer is not None:
            self.slot.reset_round()
            self.proposer.abandon()

    @property
    def wake_at(self) -> float:
        """The next deadline of the slot or the proposer."""
        if self.slot is None or self.proposer is None:
            return float("inf")
        return min(self.slot.wake_at, self.proposer.wake_at)

"""A member's seat at the log's height: with it, it takes part in the decision there; without it, it only looks on."""

from hydra_node.collective.consensus.proposer import Proposer
from hydra_node.collective.consensus.slot import Slot
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.context import Context
from hydra_node.collective.protocol.log import Log

MAX_EARLY = 1024
EARLY_HEIGHTS = 2


class VoterState:
    """`slot` and `proposer` are those of the height that was opened last; None if this member has no vote there."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._early: list[tuple[str, msg.Fenced]] = []
        self.slot: Slot | None = None
        self.proposer: Proposer | None = None

    def vacate(self) -> None:
        """The height that was opened last is over."""
        self.slot = self.proposer = None

    def take(self, slot: Slot, proposer: Proposer) -> None:
        """This member has a vote at the height of `slot`."""
        self.slot, self.proposer = slot, proposer

    def early(self) -> list[tuple[str, msg.Fenced]]:
        """What was said of later heights than the log had then, once."""
        early, self._early = self._early, []
        return early

    def receive(self, sender: str, message: msg.Fenced, own: Log, now: float) -> None:
        """Hands a message to the slot of its height; the next heights' wait, older ones are refused."""
        if own.height < message.height <= own.height + EARLY_HEIGHTS:
            if len(self._early) < MAX_EARLY:
                self._early.append((sender, message))
            return
        if isinstance(message, msg.Report) and message.telemetry is not None and sender in own.view.members:
            self._context.telemetry[sender] = message.telemetry
        # the outer fence; attempts are fenced by the slot
        if (
            self.slot is None
            or self.proposer is None
            or (message.height, message.view) != (own.height, own.view.number)
        ):
            return
        if isinstance(message, msg.Promise | msg.Report):
            self.proposer.receive(sender, message, now)
        else:
            self.slot.receive(sender, message, now)

    def forget(self, peer: str) -> None:
        """Whatever `peer` said of this height is as if it had been lost, and the attempt under way with it."""
        self._early = [early for early in self._early if early[0] != peer]
        if self.slot is not None and self.proposer is not None:
            self.slot.forget_round()
            self.proposer.give_up()

    @property
    def wake_at(self) -> float:
        """When slot or proposer have something to do by themselves."""
        if self.slot is None or self.proposer is None:
            return float("inf")
        return min(self.slot.wake_at, self.proposer.wake_at)

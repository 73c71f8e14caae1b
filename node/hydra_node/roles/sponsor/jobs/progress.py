"""What a sponsor is told while its training job runs."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from hydra_node.chain.contracts.lifecycle import TRAINING, UNDER_APPEAL, WAITING_FOR_TRAINERS, Phase
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.roles.participant.computers import Computer, count_trainers, describe_computers

TOLERANCE = 0.25
"""The fraction of the remaining time by which an estimate must be off before it is revised."""
MIN_REVISION_SECONDS = 60
_LEND_A_TAB = 'a confirmed person can open their link on a laptop and press "Start computing"'
_ASK_A_VOLUNTEER = "if one does not join, `hydra-node volunteer status` on its computer says why"


@dataclass
class JobProgress:
    """Writes the status line of a running job for its sponsor, with an estimate of the end that is revised only rarely.

    Attributes:
        steps: The number of steps that the job is to take.
        takes_tabs: Whether people can train the job in a tab of the host's page.
        computers: What a host has last said about its members. It is empty if there is no host.
    """

    steps: int
    takes_tabs: bool = False
    computers: Sequence[Computer] = ()
    _done: int = field(default=0, init=False)
    _first: tuple[int, int] | None = field(default=None, init=False)
    _end: int = field(default=0, init=False)

    def observe(self, done: int, timestamp: int) -> None:
        """Record that `done` steps were certified at the chain's time `timestamp`, and revise the estimated end.

        A count that is no higher than an earlier one is ignored.
        """
        if done <= self._done:
            return
        self._done = done
        # The pace counts from the first certificate, because the time before it includes downloads.
        if self._first is None:
            self._first = (done, timestamp)
            return
        first_done, first_timestamp = self._first
        seconds_per_step = (timestamp - first_timestamp) / (done - first_done)
        remaining = round((self.steps - done) * seconds_per_step)
        error = abs(timestamp + remaining - self._end)
        if error > max(MIN_REVISION_SECONDS, TOLERANCE * remaining):
            self._end = timestamp + remaining

    def describe(self, phase: Phase, pay_at: int | None, loss: float | None = None) -> str:
        """Return one line about the job's progress: its steps so far and its expected end, or whom it waits for.

        Args:
            phase: The job's phase on chain.
            pay_at: The chain's time at which the last result becomes final, once that result has been proposed.
            loss: The latest training loss, if it is known.
        """
        if phase.label == WAITING_FOR_TRAINERS or self._is_deserted(phase):
            text = f"{phase}; {_ASK_A_VOLUNTEER}"
            if self.computers:
                text = f"waiting for computers: {describe_computers(self.computers)}"
            return f"{text}; {_LEND_A_TAB}" if self.takes_tabs else text
        if not self._done or phase.label == UNDER_APPEAL:
            return str(phase)
        count = f"{self._done:,} of {self.steps:,} steps done"
        if pay_at:
            return f"{count}; the job is settled at {format_timestamp(pay_at)}"
        if loss is not None:
            count += f", loss {loss:.4f}"
        if self._done == self.steps:
            return f"{count}; validators are confirming the pay"
        if self._end and phase.label == TRAINING:
            return f"{count}; training ends at about {format_timestamp(self._end)}"
        return f"{count}; {phase}"

    def _is_deserted(self, phase: Phase) -> bool:
        """Return whether a job that has begun stands still, because all of a host's computers have paused or gone."""
        has_steps_left = phase.label == TRAINING and self._done < self.steps
        trainers = count_trainers(self.computers, takes_tabs=self.takes_tabs)
        return has_steps_left and bool(self.computers) and not trainers

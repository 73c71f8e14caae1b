"""The base classes of the handles for jobs, campaigns and submissions, which can be followed, canceled or appealed."""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, field

from hydra_node.escrow.committee import appeal_round
from hydra_node.events import Event, Listener
from hydra_node.jobs import canceling
from hydra_node.session.session import Session


@dataclass(frozen=True)
class Handle[T](ABC):
    """A reference to a job, a campaign or a submission on chain, with which to wait for its result.

    A handle holds no state, so any process can look the same thing up again by its number.

    Attributes:
        number: The ID on chain. Jobs and campaigns share one sequence.
    """

    _session: Session = field(repr=False)
    number: int

    def wait(self, timeout: float | None = None) -> T:
        """Follow the job, campaign or submission to its end, collect what the wallet is owed, and return the result.

        Interrupting it cancels nothing on chain, and another call resumes.

        Raises:
            TimeoutError: It has not ended within `timeout` seconds.
            HydraError: It ended without a result. The message says why, and what was refunded.
        """
        _ = self._session.signer  # a password prompt belongs in the caller's thread
        with self._session.start(self._follow) as following:
            return following.wait(timeout)

    def watch(self) -> Iterator[Event]:
        """Follow the job, campaign or submission to its end as `wait` does, and yield its events on the way."""
        _ = self._session.signer
        with self._session.start(self._follow) as following:
            yield from following.watch()

    @abstractmethod
    async def _follow(self, report: Listener) -> T: ...


class EscrowHandle[T](Handle[T]):
    """A reference to a job or a campaign, whose reward is in escrow. It adds canceling and appealing to a `Handle`."""

    @property
    def _latest(self) -> int:
        """The ID on chain of what the handle stands for now."""
        return self.number

    def cancel(self) -> None:
        """Cancel your job or campaign, or end it if it is overdue. Work that has begun is still paid.

        The owner of a hosted network can cancel anybody's job. Its trainers then get one minute's notice.
        """
        canceling.cancel(self._session, self._latest)

    def appeal(self) -> None:
        """Challenge the validators' latest vote on who is paid how much for this job or campaign.

        All validators of the network then vote again. An appeal is possible only until the vote is final. It costs
        twice the job's validator fee, which is lost if the result stands.
        """
        number = self._latest
        appeal_round(self._session, number, self._session.signer.settlements.round(number).number)

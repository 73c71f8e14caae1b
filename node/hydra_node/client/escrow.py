"""What jobs and campaigns have in common once their reward is in escrow: they are found again, followed or canceled."""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from hydra_node.events import Event, Listener
from hydra_node.roles.participant.escrow import appeal_round
from hydra_node.roles.sponsor import escrow
from hydra_node.session.session import Session

T = TypeVar("T")


@dataclass(frozen=True)
class Handle(ABC, Generic[T]):
    """A job, campaign or submission on chain. It holds no state, so any process can look it up again.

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
        """Like `wait`, but yield the events on the way."""
        _ = self._session.signer
        with self._session.start(self._follow) as following:
            yield from following.watch()

    @abstractmethod
    async def _follow(self, report: Listener) -> T: ...


class EscrowHandle(Handle[T]):
    """A job or a campaign."""

    def cancel(self) -> None:
        """Cancel your job or campaign, or end it if it is overdue. Work that has begun is still paid.

        The owner of a hosted network can cancel anybody's. Trainers then get a notice of a minute.
        """
        escrow.cancel(self._session, self.number)

    def appeal(self) -> None:
        """Pay twice the validator fee for all validators to repeat the latest round, whose result is not final yet."""
        appeal_round(self._session, self.number, self._session.signer.settlements.round(self.number).number)

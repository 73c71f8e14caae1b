"""A validator's economic decisions: which jobs to accept and how much to spend on appeals."""

from dataclasses import dataclass

from hydra_node.chain.amounts import Currency
from hydra_node.chain.bindings.events import AppealDecided, Appealed
from hydra_node.chain.contracts.lifecycle import RETENTION_DAYS
from hydra_node.chain.enums import Review
from hydra_node.chain.events.store import EventStore
from hydra_validator.committee.judge import UnsuitableJobError

YEAR_SECONDS = 365 * 86_400
BUDGET_SECONDS = 30 * 86_400
HOURLY_FEE_TOKENS = 0.1
STORAGE_FEE_TOKENS = 0.02


@dataclass(frozen=True, slots=True)
class Policy:
    """The least that a job must pay, and the most that appeals may cost.

    Attributes:
        currency: The deployment's currency.
        hourly_fee: Wei per hour of computation; None for `HOURLY_FEE_TOKENS`.
        annual_return: Percent of the allocated stake per year.
        appeal_budget: Wei per 30 days for appeals that prove no fault; None for half of the stake, plus one appeal
            against a result that this validator has found to be false.
        storage_fee: Wei per GB and 30 days; None for `STORAGE_FEE_TOKENS`.
    """

    currency: Currency
    hourly_fee: int | None = None
    annual_return: float = 5.0
    appeal_budget: int | None = None
    storage_fee: int | None = None

    def check_fee(
        self, fee: int, allocation: int, duration: int, compute_seconds: float = 0.0, stored: int = 0
    ) -> None:
        """Raise UnsuitableJobError unless `fee` wei pay for a job of `duration` seconds.

        The price covers the allocation, the computation, and `stored` bytes until the retention period ends.
        """
        hourly_fee = HOURLY_FEE_TOKENS * self.currency.unit if self.hourly_fee is None else self.hourly_fee
        storage_fee = STORAGE_FEE_TOKENS * self.currency.unit if self.storage_fee is None else self.storage_fee
        # A job in which nobody takes part pays only half of its fee.
        rent = 2 * allocation * self.annual_return / 100 * duration / YEAR_SECONDS
        storage = storage_fee * stored / 1e9 * (duration / 86_400 + RETENTION_DAYS) / 30
        if fee < (price := int(rent + storage + hourly_fee * compute_seconds / 3600)):
            raise UnsuitableJobError(
                f"this validator's share of the fee is {self.currency.format(fee)}",
                expected=f"at least {self.currency.format(price, 'up')}",
                remedy="raise --validator-fee",
            )

    def remaining_budget(self, history: EventStore, address: str, stake: int, now: int, reserve: int = 0) -> int:
        """Return the wei left for appeals. It derives from the chain, so a restart does not reset it.

        `reserve` wei are added to the default budget, but never to one that the operator has set.
        """
        spent: int = sum(
            event.fee
            for event in history.find(Appealed, challenger=address)
            if event.timestamp > now - BUDGET_SECONDS
            and not history.find(AppealDecided, job_id=event.job_id, round=event.round, review=Review.FAULTED)
        )
        return max(0, (stake // 2 + reserve if self.appeal_budget is None else self.appeal_budget) - spent)

"""A validator's decisions about its own money: which jobs to accept, and when to appeal. Nothing here does I/O."""

from dataclasses import dataclass

from hydra_node.chain.amounts import Currency
from hydra_node.chain.bindings.events import AppealDecided, Appealed
from hydra_node.chain.contracts.lifecycle import RETENTION_DAYS
from hydra_node.chain.enums import Review
from hydra_node.chain.events.store import EventStore
from hydra_node.errors import HydraError
from hydra_node.protocol.jobs.deterrence import MAX_BOND_SHARE
from hydra_validator.committee.judge import Opinion, UnsuitableJobError

YEAR_SECONDS = 365 * 86_400
BUDGET_SECONDS = 30 * 86_400
HOURLY_FEE_TOKENS = 0.1
STORAGE_FEE_TOKENS = 0.02


@dataclass(frozen=True, slots=True)
class ValidatorPolicy:
    """An operator's limits: the least that a job must pay, and the most that appeals and accusations may cost.

    Attributes:
        currency: The deployment's token, for defaults and messages.
        hourly_fee: The price of an hour of computation in wei, or None for `HOURLY_FEE_TOKENS`.
        annual_return: The yearly return on the stake that a job locks, in percent.
        appeal_budget: The wei that may be lost in 30 days on appeals that prove no fault. None means half of the stake,
            plus one appeal against a result that is false or cannot be checked.
        storage_fee: The price of storing a GB for 30 days in wei, or None for `STORAGE_FEE_TOKENS`.
        max_bond: The most wei to risk for one accusation, or None for `MAX_BOND_SHARE` of the stake.
    """

    currency: Currency
    hourly_fee: int | None = None
    annual_return: float = 5.0
    appeal_budget: int | None = None
    storage_fee: int | None = None
    max_bond: int | None = None

    def check_fee(
        self, fee: int, allocation: int, duration: int, compute_seconds: float = 0.0, stored: int = 0
    ) -> None:
        """Raise UnsuitableJobError unless a job's fee covers this validator's prices for stake, computation and
        storage.

        Args:
            fee: This validator's share of the job's fee, in wei.
            allocation: The stake that the job locks, in wei.
            duration: The job's duration in seconds.
            compute_seconds: The computation that the job is expected to take.
            stored: The bytes that must be kept until the retention period after the job has passed.
        """
        hourly_fee = HOURLY_FEE_TOKENS * self.currency.unit if self.hourly_fee is None else self.hourly_fee
        storage_fee = STORAGE_FEE_TOKENS * self.currency.unit if self.storage_fee is None else self.storage_fee
        # A job in which nobody takes part pays only half of its fee.
        rent = 2 * allocation * self.annual_return / 100 * duration / YEAR_SECONDS
        storage = storage_fee * stored / 1e9 * (duration / 86_400 + RETENTION_DAYS) / 30
        price = int(rent + storage + hourly_fee * compute_seconds / 3600)
        if fee < price:
            raise UnsuitableJobError(
                f"this validator's share of the fee is {self.currency.format(fee)}",
                expected=f"at least {self.currency.format(price, 'up')}",
                remedy="raise the `validator-fee`",
            )

    def check_stake(self, allocation: int, bond: int, *, active: int, allocated: int) -> None:
        """Check that a validator's stake can back one more job. All amounts are in wei.

        Args:
            allocation: The stake that accepting the job locks.
            bond: The stake that must stay free so that the validator can accuse a step. The sponsor sets the bond, and
                a committee member must accuse whatever it finds, so declining the job is the only way to refuse it.
            active: The validator's whole stake.
            allocated: The part of that stake that other jobs have locked.

        Raises:
            UnsuitableJobError: The bond is above the operator's limit, or the whole stake is too small.
            HydraError: Other jobs hold too much of the stake. The caller retries, since they may end in time.
        """
        tokens = self.currency.format
        limit = int(MAX_BOND_SHARE * active) if self.max_bond is None else self.max_bond
        if bond > limit:
            raise UnsuitableJobError(
                f"the bond of an accusation is {tokens(bond, 'up')}",
                expected=f"at most {tokens(limit)}",
                remedy="lower the job's --min-stake, or raise the validator's --max-bond",
            )
        needs = f"the job needs {tokens(allocation, 'up')} of this validator's stake of {tokens(active)}"
        if bond:
            needs += f", and {tokens(bond, 'up')} more for the bond of an accusation"
        if allocation + bond > active:
            raise UnsuitableJobError(needs, remedy="lower the reward, or stake more")
        if allocation + bond > active - allocated:
            raise HydraError(f"{needs}; other jobs hold {tokens(allocated)}")

    def affords_appeal(self, check: Opinion, fee: int, stake: int, spent: int) -> bool:
        """Return whether the operator's budget has room for one more appeal. All amounts are in wei.

        Args:
            check: This validator's opinion of the result to appeal.
            fee: The cost of the appeal.
            stake: This validator's stake, on which the default budget depends.
            spent: The result of `spent_on_appeals`.
        """
        if self.appeal_budget is not None:
            budget = self.appeal_budget
        elif check is Opinion.CENSORED:
            budget = stake // 2
        else:
            # A committee that attackers control would otherwise be safe in a job whose appeals exceed the budget. It
            # also chooses whether its result can be checked, so a failed check counts as much as a false result.
            budget = stake // 2 + fee
        return spent + fee <= budget


def spent_on_appeals(history: EventStore, address: str, now: int) -> int:
    """Return the wei that `address` has paid in the 30 days before `now` for appeals that have not proved a fault.

    The amount is read from the chain's events, so restarting the validator does not reset it.
    """
    return sum(
        event.fee
        for event in history.find(Appealed, challenger=address)
        if event.timestamp > now - BUDGET_SECONDS
        and not history.find(AppealDecided, job_id=event.job_id, round=event.round, review=Review.FAULTED)
    )

"""Token accounting: where every wei that entered an escrow, a stake or a bond went.

Accounts are a pure function of decoded events, and are reconciled with each contract's token balance.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Self

from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import ContractEvent, JobEvent
from hydra_node.chain.enums import Role

ESCROW, STAKES = "JobEscrow", "StakeManager"
ZERO_ADDRESS = "0x" + "0" * 40
_STAKE_COLUMNS = {events.Staked: "deposited", events.Withdrawn: "refunded", events.Slashed: "slashed"}


@dataclass(frozen=True, slots=True)
class Holding:
    """An escrow, stake or bond, in wei: deposited = paid + refunded + slashed + burned + remaining.

    A job's escrow also counts its opening and appeal fees, and the stake that is slashed in it. Burned tokens stay in
    the contract.
    """

    contract: str
    deposited: int = 0
    paid: int = 0
    refunded: int = 0
    slashed: int = 0
    burned: int = 0

    @property
    def remaining(self) -> int:
        return self.deposited - self.paid - self.refunded - self.slashed - self.burned

    def plus(self, amounts: Mapping[str, int]) -> Self:
        return replace(self, **{column: getattr(self, column) + amount for column, amount in amounts.items()})


def accounts(history: Iterable[ContractEvent], name_of: Callable[[str], str]) -> dict[str, Holding]:
    """Fold events into accounts, keyed by name. `name_of` maps an address to a participant's name."""
    by_name: dict[str, Holding] = {}
    bonds: dict[int, int] = {}

    def post(name: str, contract: str, amounts: Mapping[str, int]) -> None:
        by_name[name] = by_name.get(name, Holding(contract)).plus(amounts)

    for event in history:
        match event:
            case events.CampaignOpened():
                bonds[event.job_id] = event.terms.bond
            case events.Committed():
                deposited = bonds[event.job_id] + event.fee
                post(f"bonds of campaign {event.job_id}", ESCROW, {"deposited": deposited, "burned": event.fee})
            case events.BondSettled():
                column = "refunded" if event.returned else "burned"
                post(f"bonds of campaign {event.job_id}", ESCROW, {column: event.bond})
            case events.Collected():
                post("credits", ESCROW, {"paid": event.amount})
            case events.Staked() | events.Withdrawn() | events.Slashed():
                owner = f"{Role(event.role).name.lower()} stake of {name_of(event.operator)}"
                post(owner, STAKES, {_STAKE_COLUMNS[type(event)]: event.amount})
        if isinstance(event, JobEvent) and _escrow_amounts(event):
            post(f"escrow of job {event.job_id}", ESCROW, _escrow_amounts(event))
        post("credits", ESCROW, {"deposited": _credited(event)})
    return by_name


def to_report(
    by_name: Mapping[str, Holding], held: Mapping[str, int], supply: int, history: Iterable[ContractEvent]
) -> dict[str, Any]:
    """Reconcile the accounts with the contracts' token balances (`held`) and the total supply."""
    owed = dict.fromkeys(held, 0)
    for account in by_name.values():
        owed[account.contract] = owed.get(account.contract, 0) + account.remaining + account.burned
    transfers = [event for event in history if isinstance(event, events.Transfer)]
    minted = sum(event.value for event in transfers if event.from_ == ZERO_ADDRESS)
    destroyed = sum(event.value for event in transfers if event.to == ZERO_ADDRESS)
    contracts = {name: {"owed_wei": owed[name], "held_wei": held.get(name, 0)} for name in owed}
    supply_matches = minted - destroyed == supply
    balanced = (
        bool(by_name)
        and supply_matches
        and all(account.remaining >= 0 for account in by_name.values())
        and all(pair["owed_wei"] == pair["held_wei"] for pair in contracts.values())
    )
    return {
        "accounts": {name: asdict(account) | {"remaining": account.remaining} for name, account in by_name.items()},
        "contracts": contracts,
        "burned_wei": sum(account.burned for account in by_name.values()),
        "supply_wei": supply,
        "supply_matches_transfers": supply_matches,
        "balanced": balanced,
    }


def _credited(event: ContractEvent) -> int:
    """Return what an event leaves in the escrow for somebody to collect."""
    match event:
        case events.FeePaid() if event.account != ZERO_ADDRESS:
            return event.amount
        case events.AccuserRewarded():
            return event.amount
        case events.BondSettled() if event.returned:
            return event.bond
        case events.JobEnded():
            return event.refund
    return 0


def _escrow_amounts(event: JobEvent) -> dict[str, int]:  # noqa: PLR0911  one for each event
    match event:
        case events.JobOpened():
            return {"deposited": event.terms.reward + event.opening_fee, "burned": event.opening_fee}
        case events.Appealed():
            return {"deposited": event.fee}
        case events.Slashed():
            return {"deposited": event.amount}
        case events.FeePaid() if event.account == ZERO_ADDRESS:
            return {"burned": event.amount}
        case events.TrainerBanned():
            return {"burned": event.slashed}
        case events.AccuserRewarded():  # the part of a banned trainer's stake that is not burned
            return {"paid": event.amount, "burned": -event.amount}
        case events.BondForfeited():
            return {"burned": event.amount}
        case events.Claimed() | events.FeePaid():
            return {"paid": event.amount}
        case events.JobEnded():
            return {"refunded": event.refund}
    return {}

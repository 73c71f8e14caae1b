"""Token accounting: where every wei that entered an escrow, a stake or a bond went.

Accounts are a pure function of decoded events, and are reconciled with each contract's token balance.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from hydra_node.chain.enums import Role
from hydra_node.chain.events.logs import Event

ESCROW, STAKES, BONDS = "JobEscrow", "StakeManager", "SubmissionRegistry"
ZERO_ADDRESS = "0x" + "0" * 40


@dataclass(frozen=True, slots=True)
class Account:
    """An escrow, stake or bond, in wei: deposited = paid + refunded + slashed + burned + remaining.

    A job's escrow also receives its opening, round and appeal fees, and the stake that is slashed in it.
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

    def plus(self, amounts: Mapping[str, int]) -> Account:
        return replace(self, **{column: getattr(self, column) + amount for column, amount in amounts.items()})

    def to_report(self) -> dict[str, Any]:
        return {**asdict(self), "remaining": self.remaining, "balanced": self.remaining >= 0}


def accounts(events: Iterable[Event], name_of: Callable[[str], str]) -> dict[str, Account]:
    """Fold events into accounts, keyed by name. `name_of` maps an address to a participant's name."""
    by_name: dict[str, Account] = {}
    bonds: dict[int, int] = {}

    def post(name: str, contract: str, amounts: Mapping[str, int]) -> None:
        by_name[name] = by_name.get(name, Account(contract)).plus(amounts)

    for event in events:
        args, job = event.args, event.args.get("jobId", 0)
        if event.name == "CampaignOpened":
            bonds[job] = args["terms"].bond
        elif event.name == "Committed":
            post(f"bonds of campaign {job}", BONDS, {"deposited": bonds[job] + args["fee"], "burned": args["fee"]})
        elif (event.contract, event.name) == (BONDS, "BondSettled"):
            post(f"bonds of campaign {job}", BONDS, {"refunded" if args["returned"] else "burned": args["bond"]})
        elif column := _STAKE_COLUMNS.get(event.name):
            owner = f"{Role(args['role']).name.lower()} stake of {name_of(args['operator'])}"
            post(owner, STAKES, {column: args["amount"]})
        if amounts := _ESCROW_AMOUNTS.get(event.name):
            post(f"escrow of job {job}", ESCROW, amounts(args))
    return by_name


def token_balances(events: Iterable[Event]) -> dict[str, int]:
    """Return each address's balance in wei from `Transfer` events. The zero address holds minus the supply."""
    balances: dict[str, int] = {}
    for event in events:
        if event.name == "Transfer":
            source, target, value = str(event.args["from"]), str(event.args["to"]), int(event.args["value"])
            balances[source] = balances.get(source, 0) - value
            balances[target] = balances.get(target, 0) + value
    return balances


def to_report(
    by_name: Mapping[str, Account], held: Mapping[str, int], supply: int, events: Iterable[Event]
) -> dict[str, Any]:
    """Reconcile the accounts with the contracts' token balances (`held`) and the total supply."""
    owed = dict.fromkeys(held, 0)
    for account in by_name.values():
        owed[account.contract] = owed.get(account.contract, 0) + account.remaining
    balances = token_balances(events)
    contracts = {name: {"owed_wei": owed[name], "held_wei": held.get(name, 0)} for name in owed}
    supply_matches = -balances.get(ZERO_ADDRESS, 0) == supply
    balanced = (
        bool(by_name)
        and supply_matches
        and all(account.remaining >= 0 for account in by_name.values())
        and all(pair["owed_wei"] == pair["held_wei"] for pair in contracts.values())
    )
    return {
        "accounts": {name: account.to_report() for name, account in sorted(by_name.items())},
        "contracts": contracts,
        "burned_wei": sum(account.burned for account in by_name.values()),
        "supply_wei": supply,
        "supply_matches_transfers": supply_matches,
        "balanced": balanced,
    }


_STAKE_COLUMNS = {"Staked": "deposited", "Withdrawn": "refunded", "Slashed": "slashed"}
_ESCROW_AMOUNTS: Mapping[str, Callable[[Mapping[str, Any]], dict[str, int]]] = {
    "JobOpened": lambda args: {"deposited": args["terms"].reward + args["openingFee"], "burned": args["openingFee"]},
    "RoundOpened": lambda args: {"deposited": args["fee"], "burned": args["fee"]},
    "Appealed": lambda args: {"deposited": args["fee"]},
    "Slashed": lambda args: {"deposited": args["amount"]},
    "Claimed": lambda args: {"paid": args["amount"]},
    "FeePaid": lambda args: {"burned" if args["account"] == ZERO_ADDRESS else "paid": args["amount"]},
    "JobEnded": lambda args: {"refunded": args["refund"], "burned": args["burned"]},
}

"""Transactions and gas of a settlement round, from the tracked table in docs/reference/gas.md."""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
BLOCK = 30_000_000
"""The block gas limit of the development chain."""


def table() -> dict[str, int]:
    """Return the gas used, by action."""
    rows = re.findall(
        r"^\| ([^|]+) \| ([\d,]+) \|", (ROOT / "docs/reference/gas.md").read_text(encoding="utf-8"), re.MULTILINE
    )
    return {action: int(used.replace(",", "")) for action, used in rows}


def bound(contract: str, constant: str) -> int:
    """Read an integer constant from a contract's source."""
    source = (ROOT / "contracts" / f"{contract}.sol").read_text(encoding="utf-8")
    found = re.search(rf"constant {constant} = (\d+);", source)
    assert found is not None, f"{contract} has no {constant}"
    return int(found[1])


@dataclass(frozen=True, slots=True)
class ChainUsage:
    """A transaction count and its total gas."""

    transactions: int
    gas: int

    @property
    def blocks(self) -> float:
        """The equivalent number of full blocks."""
        return self.gas / BLOCK


def settlement(trainers: int, validators: int) -> ChainUsage:
    """Return the cost of a round: one record per trainer, and an unappealed vote of the committee."""
    gas = table()
    transitions = gas["open an interim round"] + gas["advance, tally"] + gas["advance, finalize a round"]
    reveals = gas["vote, first reveal"] + (validators - 1) * gas["vote, reveal"]
    votes = validators * (gas["vote, report"] + gas["vote, commit"]) + reveals
    return ChainUsage(trainers + 3 * validators + 3, trainers * gas["record"] + votes + transitions)

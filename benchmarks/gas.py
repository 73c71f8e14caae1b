"""Transactions and gas of a settlement round, from the tracked table in docs/reference/gas.md."""

import math
import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[1]
BLOCK = 30_000_000
"""Gas that fits into a block of the development chain."""


def table() -> dict[str, int]:
    """Gas by action."""
    rows = re.findall(
        r"^\| ([^|]+) \| ([\d,]+) \|", (ROOT / "docs/reference/gas.md").read_text(encoding="utf-8"), re.MULTILINE
    )
    return {action: int(used.replace(",", "")) for action, used in rows}


def bound(contract: str, constant: str) -> int:
    """A bound that a contract sets."""
    source = (ROOT / "contracts" / f"{contract}.sol").read_text(encoding="utf-8")
    found = re.search(rf"constant {constant} = (\d+);", source)
    assert found is not None, f"{contract} has no {constant}"
    return int(found[1])


@dataclass(frozen=True, slots=True)
class Bill:
    """What goes onto the chain."""

    transactions: int
    gas: int

    @property
    def blocks(self) -> float:
        """How many blocks it fills."""
        return self.gas / BLOCK


def settlement(trainers: int, validators: int) -> Bill:
    """A round: each trainer posts its record, and validators attest until two thirds have."""
    gas = table()
    attesting = math.ceil(validators * 2 / 3)
    used = trainers * gas["record"] + (attesting - 1) * gas["attestation"] + gas["attestation that settles a round"]
    return Bill(trainers + attesting, used)


def claims(trainers: int) -> Bill:
    """Everybody claims once, for all rounds together."""
    return Bill(trainers, trainers * table()["claim, first"])

"""Transactions and gas of a training job, from the tracked table in docs/reference/gas.md."""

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


@dataclass(frozen=True, slots=True)
class ChainUsage:
    """A transaction count and its total gas."""

    transactions: int
    gas: int

    @property
    def blocks(self) -> float:
        """The equivalent number of full blocks."""
        return self.gas / BLOCK


def training_job(trainers: int, validators: int, segments: int) -> ChainUsage:
    """Return the cost of a job's training and pay, with one launch and a closing round that nobody appeals."""
    counts = {
        "join a job": trainers,
        "restart": 1,
        "certify": segments - 1,
        "certify the last step": 1,
        "advance, open the last round": 1,
        "vote, report": validators,
        "vote, commit": validators,
        "vote, first reveal": 1,
        "vote, reveal": validators - 1,
        "advance, tally": 1,
        "advance, finalize and end the job": 1,
        "claim, first": trainers,
        "release a trainer's stake": trainers,
    }
    gas = table()
    return ChainUsage(sum(counts.values()), sum(count * gas[action] for action, count in counts.items()))

"""Write made-up loan records with a blind spot, for docs/tutorials/fairer-model.md.

    python examples/loans.py FOLDER

Employees default when their income is unsteady. The income of freelancers is always unsteady, and their savings decide.
The bank's own records have no freelancers who repaid, so a model learns to distrust all of them.
"""

import argparse
import csv
from collections.abc import Sequence
from pathlib import Path

import numpy as np

Row = list[object]

COLUMNS = ("work", "age", "income_swing", "savings", "debt", "outcome")
SPREAD = 0.25  # of the logarithm of each amount
# Typical changes of income, savings and debt, in percent of a year's income.
PROFILES = {
    ("employed", "repaid"): (12, 30, 25),
    ("employed", "defaulted"): (30, 30, 35),
    ("freelance", "repaid"): (35, 45, 28),
    ("freelance", "defaulted"): (35, 20, 35),
}
# The number of rows with each profile.
FILES = {
    "bank.csv": (250, 150, 0, 60),
    "cooperative.csv": (0, 0, 120, 40),
    "test.csv": (400, 200, 100, 100),
}


def borrower(random: np.random.Generator, work: str, outcome: str) -> Row:
    """Return one row."""
    amounts = random.lognormal(np.log(PROFILES[work, outcome]), SPREAD)
    return [work, random.integers(20, 70), *amounts.round(1), outcome]


def borrowers(random: np.random.Generator, counts: Sequence[int]) -> list[Row]:
    """Return the given number of rows for each of the `PROFILES`."""
    rows = []
    for (work, outcome), count in zip(PROFILES, counts, strict=True):
        rows += [borrower(random, work, outcome) for _ in range(count)]
    return rows


def write_table(path: Path, rows: Sequence[Row]) -> None:
    """Write a CSV file with a header."""
    with path.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([COLUMNS, *rows])


def main() -> None:
    parser = argparse.ArgumentParser(description="Write made-up loan records.")
    parser.add_argument("folder", type=Path, help="where to write the CSV files")
    folder = parser.parse_args().folder
    folder.mkdir(parents=True, exist_ok=True)
    random = np.random.default_rng(0)
    for name, counts in FILES.items():
        rows = borrowers(random, counts)
        write_table(folder / name, rows)
        print(f"{folder / name}: {len(rows)} rows")


if __name__ == "__main__":
    main()

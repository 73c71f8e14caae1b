"""The demo's made-up loan records. `examples/loans.py` explains why a model of the bank's is unfair."""

from pathlib import Path

import numpy as np

from examples.loans import FILES, Row, borrowers, write_table

NEGLECTED = "work=freelance, outcome=repaid"
"""The group that the bank's records lack, as an evaluation names it."""

# Employees who repaid and who defaulted, and then freelancers who repaid and who defaulted.
BANK = FILES["bank.csv"]
TEST = (400, 200, 200, 100)
COOPERATIVE = FILES["cooperative.csv"]
CREDIT_UNION = (50, 30, 0, 20)  # uninvited, so validators would doubt rows that contradict the bank's
MISLABELED = (60, 40, 0, 0)
COPIED_ROWS = 100
_OPPOSITE: dict[object, str] = {"repaid": "defaulted", "defaulted": "repaid"}


def draw(seed: int) -> dict[str, list[Row]]:
    """Return the bank's records, its test set and each contributor's submission, by name."""
    random = np.random.default_rng(seed)
    bank = borrowers(random, BANK)
    test = borrowers(random, TEST)
    public = {
        "bank": bank,
        "cooperative": borrowers(random, COOPERATIVE),
        "credit-union": borrowers(random, CREDIT_UNION),
        "copier": [bank[index] for index in random.choice(len(bank), COPIED_ROWS, replace=False)],
        "liar": [[*inputs, _OPPOSITE[outcome]] for *inputs, outcome in borrowers(random, MISLABELED)],
    }
    # Now and then, two made-up borrowers are equal by chance.
    known = {tuple(row[:-1]) for rows in public.values() for row in rows}
    return {**public, "test": [row for row in test if tuple(row[:-1]) not in known]}


def write(folder: Path, seed: int) -> None:
    """Write each table to NAME.csv in an existing folder."""
    for name, rows in draw(seed).items():
        write_table(folder / f"{name}.csv", rows)

"""What a gateway owes its browsers, as posted with each of its segments (decision 0101)."""

from pathlib import Path
from typing import Annotated

import msgspec

MAX_PAYEES = 1000  # of one gateway in one job
BASIS_POINTS = 10_000

_Samples = Annotated[int, msgspec.Meta(ge=0, lt=2**48)]


class Payee(msgspec.Struct, frozen=True, array_like=True):
    """A lowercase address and its cumulative samples: `released` ones are due now, `held` ones when the job ends."""

    account: Annotated[str, msgspec.Meta(pattern=r"^0x[0-9a-f]{40}\Z")]
    released: _Samples
    held: _Samples


class Payroll(msgspec.Struct, frozen=True):
    """Directs a gateway's pay to its browsers first. Each payroll replaces the previous one.

    Attributes:
        payees: Whom to pay.
        commission: The gateway's share of their samples' pay, in basis points.
        deposit: Samples of the gateway's own pay, up to half, that are withheld to cover forfeited periods.
    """

    payees: Annotated[tuple[Payee, ...], msgspec.Meta(max_length=MAX_PAYEES)] = ()
    commission: Annotated[int, msgspec.Meta(ge=0, le=BASIS_POINTS)] = 0
    deposit: _Samples = 0

    def pay(self, samples: int, rate: int) -> int:
        """Return a payee's wei for `samples` at the job's `rate`."""
        return samples * rate * (BASIS_POINTS - self.commission) // BASIS_POINTS


class PayrollFile(msgspec.Struct):
    """The part of a gateway's ledger that its trainer posts."""

    payroll: Payroll


def payroll_path(folder: Path, job_id: int) -> Path:
    """Return the ledger's path in a trainer's folder. It outlasts the job's other files."""
    return folder / "ledgers" / str(job_id)


def read_payroll(path: Path) -> Payroll | None:
    """Return the payroll of a ledger, or None if this trainer is not a gateway. Raises OSError."""
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=PayrollFile).payroll
    except FileNotFoundError:
        return None

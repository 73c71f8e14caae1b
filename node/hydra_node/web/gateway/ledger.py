"""A gateway's record of its browsers' work in one job, from which it derives whom to check and whom to pay.

A false result that escapes the checks can cost the gateway its stake. A browser's only collateral is its pay, which is
due when the job ends and is forfeited by a false result. So a result is checked with the probability

    p = loss / (loss + collateral),  at which  p * collateral = (1 - p) * loss.

In expectation, a liar thus forfeits what it costs the gateway. It can win at most a quarter of that, by accusing the
gateway itself (decision 0101).
"""

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Self

import msgspec

from hydra_node.system import filesystem

BASIS_POINTS = 10_000
PROBATION = 8  # results that a browser returns before a step waits for it
MAX_ACCOUNTS = 1000  # in one job, each of which can cost the gateway a transfer
SUBNET_SHARE = 8  # a subnet may open one in this many of the accounts that the others leave


class BrowserId(msgspec.Struct, frozen=True, array_like=True):
    """The lowercase addresses that sign a browser's results and that receive its pay."""

    signer: str
    payout: str


class BrowserAccount(msgspec.Struct):
    """A browser's accepted `samples`, whose pay is forfeited if it is `banned`. `streak` counts timely results."""

    subnet: str = ""
    samples: int = 0
    streak: int = 0
    banned: bool = False


class LedgerState(msgspec.Struct):
    """The stored form of a `WageLedger`. Amounts are decimal wei, because MessagePack's integers are too small.

    Attributes:
        rate: The job's pay per sample.
        stake: What a false contribution costs the gateway.
        commission: The gateway's share of the pay for its browsers' samples, in basis points.
        delegated: Samples whose results browsers returned in time.
        checked: Those of them that the gateway recomputed.
        computed: All samples that the gateway computed.
    """

    rate: str
    stake: str
    commission: int
    accounts: dict[BrowserId, BrowserAccount] = msgspec.field(default_factory=dict)
    delegated: int = 0
    checked: int = 0
    computed: int = 0

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read a saved ledger. Raises OSError."""
        return msgspec.msgpack.decode(filesystem.read_shared(path), type=cls)

    def wage(self, samples: int) -> int:
        """Return the wei that the gateway promises for `samples`."""
        return samples * int(self.rate) * (BASIS_POINTS - self.commission) // BASIS_POINTS

    def funded_wage(self, samples: int, earned: int) -> int:
        """Return the wage for `samples`, cut in proportion if the `earned` wei do not cover all wages.

        Browsers are credited for work that may never be certified. Without the cut, those of a hostile sponsor could
        empty the gateway's wallet. Forfeited wages count too, or they would pass to the liar's other keys.
        """
        promised = self.wage(sum(account.samples for account in self.accounts.values()))
        if earned >= promised:
            return self.wage(samples)
        return self.wage(samples) * earned // promised

    def payments(self, earned: int) -> dict[str, int]:
        """Return the wei that are due to each payout address, if the job has paid the gateway `earned` wei."""
        due = Counter[str]()
        for browser, account in self.accounts.items():
            if not account.banned:
                due[browser.payout] += self.funded_wage(account.samples, earned)
        return dict(due)


class WageLedger:
    """Updates a `LedgerState`. Not thread-safe.

    Args:
        path: The file to save to.
        state: The terms, and the work so far.
        certified_samples: Returns how many of the gateway's samples the job is known to pay for. Must not block.
        check_rate: The lowest fraction of the results to recompute.
    """

    def __init__(
        self, path: Path, state: LedgerState, certified_samples: Callable[[], int], check_rate: float = 0.0
    ) -> None:
        self.state = state
        self._path = path
        self._certified_samples = certified_samples
        self._check_rate = check_rate
        self._subnets = Counter(account.subnet for account in state.accounts.values())

    @classmethod
    def open(cls, path: Path, new: LedgerState, certified_samples: Callable[[], int], check_rate: float = 0.0) -> Self:
        """Resume the ledger at `path` with the commission that it promised, or else begin `new`. Raises OSError."""
        state = LedgerState.read(path) if path.exists() else new
        ledger = cls(path, state, certified_samples, check_rate)
        filesystem.private_directory(path.parent)
        ledger.save()
        return ledger

    def admits(self, browser: BrowserId, subnet: str) -> bool:
        """Return whether a browser is not banned, and has an account or may open one."""
        if browser in self.state.accounts:
            return not self.state.accounts[browser].banned
        own = self._subnets[subnet]
        others = len(self.state.accounts) - own
        return SUBNET_SHARE * own < MAX_ACCOUNTS - others

    def streak(self, browser: BrowserId) -> int:
        return self._account(browser).streak

    def is_trusted(self, browser: BrowserId) -> bool:
        """Return whether a browser has answered often enough for a step to wait for it."""
        return self.streak(browser) >= PROBATION

    def collateral(self, browser: BrowserId) -> int:
        """Return the wei that the gateway would keep if it caught a browser now."""
        earned = self._certified_samples() * int(self.state.rate)
        return self.state.funded_wage(self._account(browser).samples, earned)

    def check_probability(self, browser: BrowserId, samples: int) -> float:
        """Return the probability with which to recompute a result of `samples` samples."""
        loss = int(self.state.stake) + self.state.wage(samples)
        return max(self._check_rate, loss / (loss + self.collateral(browser)))

    def credit(self, browser: BrowserId, subnet: str, samples: int) -> None:
        """Credit an accepted result."""
        if browser not in self.state.accounts:
            self.state.accounts[browser] = BrowserAccount(subnet)
            self._subnets[subnet] += 1
        account = self.state.accounts[browser]
        account.samples += samples
        account.streak += 1

    def demote(self, browser: BrowserId) -> None:
        """Move a browser that has not answered toward probation, without touching its pay."""
        self._account(browser).streak //= 2

    def ban(self, browser: BrowserId) -> None:
        """Forfeit a liar's pay. One without any needs no record, since new keys are free."""
        account = self._account(browser)
        account.banned = True
        account.streak = 0

    def save(self) -> None:
        """Durably store the state. Raises OSError."""
        filesystem.write_private(self._path, msgspec.msgpack.encode(self.state))

    def _account(self, browser: BrowserId) -> BrowserAccount:
        """Return a browser's account, or an empty one that is not kept."""
        return self.state.accounts.get(browser, BrowserAccount())


def ledger_path(folder: Path, job_id: int) -> Path:
    """Return where a job's ledger is saved, in the folder of one deployment's ledgers."""
    return folder / str(job_id)


def saved_jobs(folder: Path) -> list[int]:
    """Return the jobs that have a ledger in `folder`, oldest first."""
    return sorted(int(path.name) for path in folder.glob("*") if path.name.isdecimal())

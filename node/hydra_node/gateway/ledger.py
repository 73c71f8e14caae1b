"""A gateway's record of its browsers' work in one job, from which it derives whom to check and whom to pay.

A browser that fakes a result of n samples while `held` samples of its pay are at stake is checked with probability
p >= Mn / (Mn + held) and then forfeits them all. With a margin M of at least 2, it expects less pay than for not
answering (decision 0101).
"""

from collections import Counter
from pathlib import Path

import msgspec

from hydra_node.chain.files import private_directory, write_private
from hydra_node.training.config.deterrence import required_rate
from hydra_node.training.journal.payroll import MAX_PAYEES, Payee, Payroll, PayrollFile, payroll_path

PROBATION = 8  # results that are all checked
MIN_MARGIN, MAX_MARGIN = 2, 64  # of the expected forfeit over the pay for a faked result
SUBNET_SHARE = 8  # a subnet may open one in this many of the accounts that the others leave


class BrowserId(msgspec.Struct, frozen=True, array_like=True):
    """The lowercase addresses that sign a browser's results and that receive its pay."""

    signer: str
    payout: str


class BrowserAccount(msgspec.Struct):
    """A browser's samples: `released` for payment, `held` as collateral, or `forfeited`. `streak` counts results."""

    subnet: str = ""
    released: int = 0
    held: int = 0
    forfeited: int = 0
    streak: int = 0
    banned: bool = False


class LedgerState(PayrollFile):
    """The stored form of a `Ledger`.

    Attributes:
        rate: The job's wei per sample.
        caught: How many trusted browsers have lied.
        delegated: Samples whose results browsers returned in time.
        checked: Those of them that the gateway recomputed.
        computed: All samples that the gateway computed.
    """

    rate: str
    accounts: dict[BrowserId, BrowserAccount] = msgspec.field(default_factory=dict)
    caught: int = 0
    delegated: int = 0
    checked: int = 0
    computed: int = 0

    @classmethod
    def read(cls, path: Path) -> "LedgerState":
        """Read a saved ledger. Raises OSError."""
        return msgspec.msgpack.decode(path.read_bytes(), type=cls)


class Ledger:
    """Updates a `LedgerState`. Not thread-safe.

    Args:
        path: The file to resume from and to save to. An existing one keeps the commission that it promised.
        terms: The commission and deposit of a new ledger.
        rate: The job's wei per sample.
        check_rate: The lowest fraction of a trusted browser's results to recompute, in (0, 1].
    """

    def __init__(self, path: Path, terms: Payroll, rate: int, check_rate: float) -> None:
        self.state = LedgerState.read(path) if path.exists() else LedgerState(terms, str(rate))
        self._path, self._check_rate = path, check_rate
        self._subnets = Counter(account.subnet for account in self.state.accounts.values())
        private_directory(path.parent)
        self.save()

    def admits(self, browser: BrowserId, subnet: str) -> bool:
        """Return whether a browser is not banned, and has an account or may open one of the few that can be paid."""
        if account := self.state.accounts.get(browser):
            return not account.banned
        own = self._subnets[subnet]
        return SUBNET_SHARE * own < MAX_PAYEES - (len(self.state.accounts) - own)

    def streak(self, browser: BrowserId) -> int:
        return self.state.accounts.get(browser, BrowserAccount()).streak

    def is_trusted(self, browser: BrowserId) -> bool:
        return self.streak(browser) >= PROBATION

    @property
    def _margin(self) -> int:
        """Doubles whenever a trusted browser is caught, which raises the price of each lie that gets through."""
        return min(MAX_MARGIN, MIN_MARGIN << self.state.caught)

    def check_probability(self, browser: BrowserId, samples: int) -> float:
        """Return the probability with which to recompute a result of `samples` samples."""
        if not self.is_trusted(browser):
            return 1.0
        return max(self._check_rate, required_rate(self._margin * samples, self.state.accounts[browser].held))

    def credit(self, browser: BrowserId, subnet: str, samples: int) -> None:
        """Credit an accepted result, and release the pay that the lowest check rate does not need as collateral."""
        self._subnets[subnet] += browser not in self.state.accounts
        account = self.state.accounts.setdefault(browser, BrowserAccount(subnet))
        collateral = max(account.held, round(self._margin * samples * (1 / self._check_rate - 1)))
        release = max(0, account.held + samples - collateral)
        account.held, account.released = account.held + samples - release, account.released + release
        account.streak += 1

    def demote(self, browser: BrowserId) -> None:
        """Move a browser that has not answered toward probation, without touching its pay."""
        if account := self.state.accounts.get(browser):
            account.streak //= 2

    def ban(self, browser: BrowserId) -> None:
        """Forfeit a liar's unsettled pay. One without any needs no record, since new keys are free."""
        self.state.caught += self.is_trusted(browser)
        if account := self.state.accounts.get(browser):
            forfeited = account.released + account.held
            self.state.accounts[browser] = BrowserAccount(account.subnet, forfeited=forfeited, banned=True)

    def save(self) -> None:
        """Durably store the state with its payroll, which the next post carries. Raises OSError."""
        released, held = Counter[str](), Counter[str]()
        for browser, account in self.state.accounts.items():
            released[browser.payout] += account.released
            held[browser.payout] += account.held
        payees = tuple(Payee(payout, released[payout], held[payout]) for payout in released + held)
        self.state.payroll = msgspec.structs.replace(self.state.payroll, payees=payees)
        write_private(self._path, msgspec.msgpack.encode(self.state))


def saved_ledgers(folder: Path) -> list[tuple[int, Path]]:
    """Return the job IDs and paths of the ledgers in a trainer's folder, oldest first."""
    return sorted((int(path.name), path) for path in payroll_path(folder, 0).parent.glob("*") if path.name.isdecimal())


def select_deployment(folder: Path, name: str) -> None:
    """Set aside the ledgers of any other deployment, whose job IDs overlap, and bring back those of `name`."""
    current = payroll_path(folder, 0).parent
    marker, own = current / "deployment", current.with_name(f"{current.name}-{name}")
    if marker.exists() and (previous := marker.read_text(encoding="utf-8")) != name:
        current.rename(current.with_name(f"{current.name}-{previous}"))
    if own.exists():
        own.rename(current)
    write_private(private_directory(current) / marker.name, name.encode())

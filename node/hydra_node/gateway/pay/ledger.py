"""A gateway's books, in one SQLite file. Every change is one transaction, so a crash neither loses nor doubles money.

A browser's money passes through these stages:

    credit     an accepted result, until its step is certified
    wages      certified pay in a job that has not ended; a browser that lies in that job does not get them
    saved      pay from jobs that have ended, while it is too little to be worth a transfer
    payment    on its way to the browser's address, or sent
"""

import contextlib
import secrets
import sqlite3
import threading
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Self

import msgspec

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.database import open_database, transaction
from hydra_node.chain.deployment import chain_name
from hydra_node.errors import HydraError
from hydra_node.gateway.pay import invitations
from hydra_node.system import filesystem

BASIS_POINTS = 10_000
# Amounts are text or JSON, because SQLite's integers are too small for wei.
_SCHEMA = """
CREATE TABLE IF NOT EXISTS accounts (signer TEXT PRIMARY KEY, account BLOB);
CREATE TABLE IF NOT EXISTS jobs (job INTEGER PRIMARY KEY, book BLOB);
CREATE TABLE IF NOT EXISTS credits (job INTEGER, step INTEGER, signer TEXT, samples INTEGER);
CREATE INDEX IF NOT EXISTS credits_by_signer ON credits (signer);
CREATE TABLE IF NOT EXISTS unchecked (job INTEGER, step INTEGER, signer TEXT, inputs BLOB, digest TEXT);
CREATE TABLE IF NOT EXISTS payments (id TEXT PRIMARY KEY, signer TEXT, wei TEXT);
"""


class WageTerms(msgspec.Struct, frozen=True):
    """What a gateway offers its browsers in one job.

    Attributes:
        rate: The job's pay for a sample.
        commission: The gateway's share of the pay for its browsers' samples, in basis points.
    """

    rate: int
    commission: int

    def wage(self, samples: int) -> int:
        """Return a browser's pay for certified `samples`."""
        return samples * self.rate * (BASIS_POINTS - self.commission) // BASIS_POINTS


class UncheckedResult(NamedTuple):
    """A result that was used as it came: the `digest` that `signer` signed, and the digest of what it was given."""

    signer: str
    inputs: bytes
    digest: str


class Payment(NamedTuple):
    """A transfer that is due. Its `id` keeps it from being sent twice."""

    id: str
    signer: str
    wei: int


class GatewayAccount(msgspec.Struct):
    """What a gateway knows about one key across jobs.

    Attributes:
        saved: The wei from ended jobs that are still too few to send.
        paid: The wei that were sent to the key's address.
        samples: The number of samples accepted from the key.
        is_banned: Whether it has returned a false result.
    """

    saved: int = 0
    paid: int = 0
    samples: int = 0
    is_banned: bool = False


class JobPayroll(msgspec.Struct):
    """A job whose browsers are yet to be paid.

    Attributes:
        terms: What was promised when the gateway first offered the job.
        wages: The certified wei of each key that has worked in the job.
        liars: The keys that have returned a false result in the job.
        segments: How many certified segments have been turned into wages.
        is_convicted: Whether validators have found a false step of the gateway's.
        is_traced: Whether the gateway has recomputed that step.
        computed: The samples that the gateway has computed.
        delegated: The samples that it has accepted from browsers.
        checked: The delegated samples that the gateway has recomputed.
    """

    terms: WageTerms
    wages: dict[str, int] = {}
    liars: set[str] = set()
    segments: int = 0
    is_convicted: bool = False
    is_traced: bool = False
    computed: int = 0
    delegated: int = 0
    checked: int = 0


class GradientWork(NamedTuple):
    """The outcome of one gradient: the `accepted` samples of each browser, and those that the gateway computed."""

    accepted: Mapping[str, int]
    unchecked: Sequence[UncheckedResult] = ()
    computed: int = 0
    checked: int = 0


class AccountStatement(NamedTuple):
    """An account, with its wei in credits (`pending`), in wages (`certified`) and in payments (`sending`)."""

    account: GatewayAccount
    pending: int
    certified: int
    sending: int
    is_invited: bool


class ClosedJob(NamedTuple):
    """A job's last `payroll`, and the `wages` of its honest browsers in wei."""

    payroll: JobPayroll
    wages: int


def scale_claims(claims: Mapping[str, int], available: int) -> dict[str, int]:
    """Return the claims, cut in proportion if they exceed what is `available`.

    A hostile sponsor can have a step computed many times and pay for it once. Without the cut, the wages for that step
    could empty the gateway's wallet.
    """
    total = sum(claims.values())
    if total <= available:
        return dict(claims)
    return {signer: claim * available // total for signer, claim in claims.items()}


def ledger_path(client: ChainClient, node_folder: Path) -> Path:
    """Return where a gateway keeps its ledger. Each deployment has its own, because their job IDs overlap."""
    return node_folder / "ledgers" / f"{chain_name(client.rpc)}-{client.deployment.fingerprint}.sqlite"


class BrowserLedger:
    """The books of one gateway. Methods block, may be called from any thread, and may raise `sqlite3.Error`.

    Attributes:
        min_payout: The wei below which a payment is not worth the gas. Less than that is saved up.
        needs_invitations: Whether only a key with a device's invitation may work. A host's page admits people instead.
    """

    def __init__(self, db: sqlite3.Connection, min_payout: int, needs_invitations: bool) -> None:
        self.min_payout = min_payout
        self.needs_invitations = needs_invitations
        self._db = db
        self._lock = threading.Lock()

    @classmethod
    @contextlib.contextmanager
    def opened(cls, path: Path | None, min_payout: int = 1, *, needs_invitations: bool = True) -> Iterator[Self]:
        """Open or create a ledger; without a `path`, in memory. Raises HydraError."""
        if path is not None:
            filesystem.private_directory(path.parent)
        try:
            db = open_database(path, _SCHEMA + invitations.SCHEMA)
        except sqlite3.Error as error:
            what = f"cannot open the gateway's ledger {path} ({error})"
            raise HydraError(what, remedy="free up disk space, or restore the file from a backup") from error
        ledger = cls(db, min_payout, needs_invitations)
        try:
            yield ledger
        finally:
            with ledger._lock:  # the thread of a canceled task may still be writing
                db.close()

    @contextlib.contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """Lock the file against other threads and processes, and commit when the block ends without an error."""
        with self._lock, transaction(self._db) as db:
            yield db

    # A job, from its first step to its end

    def open_job(self, job_id: int, terms: WageTerms) -> WageTerms:
        """Begin a job's payroll and return its terms. After a restart, these are the ones that were first promised."""
        with self.transaction() as db:
            db.execute("INSERT OR IGNORE INTO jobs VALUES (?, ?)", (job_id, msgspec.json.encode(JobPayroll(terms))))
            return self._payrolls()[job_id].terms

    def payrolls(self) -> dict[int, JobPayroll]:
        """Return the jobs that have not been closed, oldest first."""
        with self.transaction():
            return self._payrolls()

    def invited(self, signers: Iterable[str]) -> set[str]:
        """Return those of the keys that may get work: they have a valid invitation, and have never lied."""
        with self.transaction():
            return {signer for signer in signers if self._is_invited(signer)}

    def suspects(self) -> set[str]:
        """Return the keys that have worked in a job whose conviction has not been traced yet."""
        untraced = [payroll for payroll in self.payrolls().values() if payroll.is_convicted and not payroll.is_traced]
        return {signer for payroll in untraced for signer in payroll.wages}

    def record(self, job_id: int, step: int, work: GradientWork) -> None:
        """Credit a gradient's results. This must precede its use, or a crash would erase the trace of a lie."""
        with self._changing(job_id) as payroll:
            for signer, samples in work.accepted.items():
                account = self._account(signer)
                account.samples += samples
                self._save(signer, account)
                payroll.wages.setdefault(signer, 0)
                self._db.execute("INSERT INTO credits VALUES (?, ?, ?, ?)", (job_id, step, signer, samples))
            rows = [(job_id, step, *each) for each in work.unchecked]
            self._db.executemany("INSERT INTO unchecked VALUES (?, ?, ?, ?, ?)", rows)
            payroll.computed += work.computed
            payroll.checked += work.checked
            payroll.delegated += sum(work.accepted.values())

    def certify(self, job_id: int, paid_samples: Mapping[int, int]) -> None:
        """Turn the credits of the next segment into wages, given the gateway's samples in each of its steps."""
        with self._changing(job_id) as payroll:
            wages = Counter[str]()
            for step, credited in self._take_credits(job_id, before=max(paid_samples) + 1).items():
                claims = {signer: payroll.terms.wage(samples) for signer, samples in credited.items()}
                wages.update(scale_claims(claims, payroll.terms.wage(paid_samples.get(step, 0))))
            self._add_wages(payroll, wages)
            payroll.segments += 1

    def unchecked(self, job_id: int, step: int) -> list[UncheckedResult]:
        """Return the results that entered a step unchecked, in any launch."""
        with self.transaction() as db:
            rows = db.execute("SELECT signer, inputs, digest FROM unchecked WHERE job = ? AND step = ?", (job_id, step))
            return [UncheckedResult(*row) for row in rows]

    def mark_convicted(self, job_id: int) -> None:
        """Note that validators have found a false step of the gateway's, for which any browser may be to blame."""
        with self._changing(job_id) as payroll:
            payroll.is_convicted = True

    def ban(self, job_id: int, liars: Iterable[str], *, ends_trace: bool = False) -> None:
        """Bar keys for good, and cancel their wages in this job. If that `ends_trace`, the other keys are cleared."""
        with self._changing(job_id) as payroll:
            payroll.is_traced |= ends_trace
            for signer in liars:
                payroll.liars.add(signer)
                invitations.revoke_key(self._db, signer)
                account = self._account(signer)
                account.is_banned = True
                self._save(signer, account)

    def close_job(self, job_id: int, paid_steps: int, earned: int) -> ClosedJob:
        """Pay the wages of a job that has ended, and has paid the gateway `earned` wei for `paid_steps`."""
        with self.transaction() as db:
            payroll = self._payrolls()[job_id]
            # The last segments may no longer be available, so their credits share what the job has paid for them.
            credited = sum(self._take_credits(job_id, before=paid_steps).values(), Counter[str]())
            claims = {signer: payroll.terms.wage(samples) for signer, samples in credited.items()}
            promised = sum(payroll.wages.values())
            self._add_wages(payroll, scale_claims(claims, max(0, earned - promised)))

            # A liar's wages count too, or they would pass to another device of the same owner.
            funded = scale_claims(payroll.wages, earned)
            honest = {signer: wei for signer, wei in funded.items() if signer not in payroll.liars}
            for signer, wei in honest.items():
                self._pay(signer, wei)

            db.execute("DELETE FROM credits WHERE job = ?", (job_id,))
            db.execute("DELETE FROM unchecked WHERE job = ?", (job_id,))
            db.execute("DELETE FROM jobs WHERE job = ?", (job_id,))
        return ClosedJob(payroll, sum(honest.values()))

    # A visitor's account

    def statement(self, signer: str) -> AccountStatement:
        """Return a key's balances, which are all zero for an unknown key."""
        with self.transaction() as db:
            credited = dict(db.execute("SELECT job, SUM(samples) FROM credits WHERE signer = ? GROUP BY job", [signer]))
            pending = certified = 0
            for job_id, payroll in self._payrolls().items():
                if signer not in payroll.liars:
                    pending += payroll.terms.wage(credited.get(job_id, 0))
                    certified += payroll.wages.get(signer, 0)
            sending = sum(payment.wei for payment in self._payments() if payment.signer == signer)
            account = self._account(signer)
            return AccountStatement(account, pending, certified, sending, self._is_invited(signer))

    # The gateway's debts

    def saved(self) -> int:
        """Return the wei in the gateway's wallet that belong to browsers, but are too few to send to any of them."""
        with self.transaction() as db:
            rows = db.execute("SELECT account FROM accounts")
            return sum(msgspec.json.decode(account, type=GatewayAccount).saved for (account,) in rows)

    def payments(self) -> list[Payment]:
        """Return the transfers that are due."""
        with self.transaction():
            return self._payments()

    def mark_sent(self, payment: Payment) -> None:
        """Record a successful transfer. Safe to repeat."""
        with self.transaction() as db:
            if db.execute("DELETE FROM payments WHERE id = ?", (payment.id,)).rowcount:
                account = self._account(payment.signer)
                account.paid += payment.wei
                self._save(payment.signer, account)

    # Parts of a transaction

    @contextlib.contextmanager
    def _changing(self, job_id: int) -> Iterator[JobPayroll]:
        with self.transaction() as db:
            payroll = self._payrolls().get(job_id)
            if payroll is None:  # a job can end while a step of it is still being computed
                raise sqlite3.IntegrityError(f"job {job_id} is closed")
            yield payroll
            db.execute("UPDATE jobs SET book = ? WHERE job = ?", (msgspec.json.encode(payroll), job_id))

    def _is_invited(self, signer: str) -> bool:
        is_banned = self._account(signer).is_banned
        return not is_banned and (not self.needs_invitations or invitations.is_invited(self._db, signer))

    def _pay(self, signer: str, wei: int) -> None:
        """Add wages to a key's savings, and make a payment of the savings if they are worth the gas."""
        account = self._account(signer)
        account.saved += wei
        if account.saved >= self.min_payout:
            row = (secrets.token_hex(16), signer, str(account.saved))
            self._db.execute("INSERT INTO payments (id, signer, wei) VALUES (?, ?, ?)", row)
            account.saved = 0
        self._save(signer, account)

    def _take_credits(self, job_id: int, before: int) -> dict[int, Counter[str]]:
        """Remove the credits before a step, and return their samples by step and key."""
        taken = defaultdict[int, Counter[str]](Counter)
        rows = self._db.execute(
            "SELECT step, signer, samples FROM credits WHERE job = ? AND step < ?", (job_id, before)
        )
        for step, signer, samples in rows:
            taken[step][signer] += samples
        self._db.execute("DELETE FROM credits WHERE job = ? AND step < ?", (job_id, before))
        return taken

    def _add_wages(self, payroll: JobPayroll, wages: Mapping[str, int]) -> None:
        for signer, wei in wages.items():
            payroll.wages[signer] += wei

    def _payrolls(self) -> dict[int, JobPayroll]:
        rows = self._db.execute("SELECT job, book FROM jobs ORDER BY job")
        return {job_id: msgspec.json.decode(payroll, type=JobPayroll) for job_id, payroll in rows}

    def _payments(self) -> list[Payment]:
        rows = self._db.execute("SELECT id, signer, wei FROM payments ORDER BY rowid")
        return [Payment(name, signer, int(wei)) for name, signer, wei in rows]

    def _account(self, signer: str) -> GatewayAccount:
        row = self._db.execute("SELECT account FROM accounts WHERE signer = ?", (signer,)).fetchone()
        return msgspec.json.decode(row[0], type=GatewayAccount) if row else GatewayAccount()

    def _save(self, signer: str, account: GatewayAccount) -> None:
        self._db.execute("REPLACE INTO accounts VALUES (?, ?)", (signer, msgspec.json.encode(account)))

"""The gateway's record of what its browsers have computed and what it owes them, in one SQLite file.

Every change is one transaction, so a crash neither loses nor doubles money. A browser is known by its *signer*, the
lowercase address that signs its results. Amounts are in wei, the token's smallest unit. A browser's money passes
through these stages:

- *credit*: an accepted result, until validators have certified its step.
- *wages*: certified pay in a job that has not ended. A browser that lies in that job does not get them.
- *saved*: pay from jobs that have ended, while it is too little to be worth a transfer.
- *payment*: a transfer that is due, to the browser's payout address or else to its signer.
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
from hydra_node.chain.deployment import chain_name
from hydra_node.errors import HydraError
from hydra_node.gateway.pay import invitations
from hydra_node.session.session import LEDGERS_FOLDER
from hydra_node.system import filesystem
from hydra_node.system.database import open_database, transaction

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
    """What a gateway pays its browsers in one training job: the job's own rate, less the gateway's commission.

    Attributes:
        rate: The job's pay for one sample, in wei.
        commission: The share of that pay that the gateway keeps, in basis points.
    """

    rate: int
    commission: int

    def wage(self, samples: int) -> int:
        """Return a browser's pay in wei for computing this many samples, after the commission, rounded down."""
        return samples * self.rate * (BASIS_POINTS - self.commission) // BASIS_POINTS


class UncheckedResult(NamedTuple):
    """A browser's gradient that the gateway has used without recomputing it.

    It is kept to find the culprit of a false step.

    Attributes:
        signer: The browser's address.
        inputs: The `inputs_digest` of the weights and the micro-batch that the browser was given.
        digest: The `result_digest` that the browser has signed.
    """

    signer: str
    inputs: bytes
    digest: str


class Payment(NamedTuple):
    """A transfer of `wei` that the gateway owes to the browser with the address `signer`.

    Its `id` prevents sending it twice.
    """

    id: str
    signer: str
    wei: int


class GatewayAccount(msgspec.Struct):
    """A gateway's totals for one browser's address, across all training jobs.

    Attributes:
        saved: The wei from ended jobs that are still too few to be worth a transfer.
        paid: The wei that were sent.
        samples: The number of samples whose gradients the gateway has accepted from the browser.
        is_banned: Whether the browser has returned a false result, and therefore gets no more work.
        payout: The lowercase address that the browser has last named for its pay, or "" for its own.
    """

    saved: int = 0
    paid: int = 0
    samples: int = 0
    is_banned: bool = False
    payout: str = ""


class JobPayroll(msgspec.Struct):
    """What a gateway owes its browsers for one training job that is not paid out yet, and how the work was divided.

    Attributes:
        terms: The pay that was promised when the gateway first offered the job.
        wages: The certified pay in wei of each browser that has worked in the job, by address.
        liars: The browsers that have returned a false result in the job.
        segments: How many of the job's certified segments, which are runs of steps, have been turned into wages.
        is_convicted: Whether validators have found that the gateway has signed a false step.
        is_traced: Whether the gateway has recomputed that step to find the browser to blame.
        computed: The samples that the gateway has computed itself, including its checks.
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
    """Who has computed which part of a gateway's gradient in one training step, as the ledger records it.

    Attributes:
        accepted: The number of samples accepted from each browser, by address.
        unchecked: The browsers' results that the gateway has not recomputed.
        computed: The samples that the gateway has computed itself, including its checks.
        checked: The browsers' samples that the gateway has recomputed.
    """

    accepted: Mapping[str, int]
    unchecked: Sequence[UncheckedResult] = ()
    computed: int = 0
    checked: int = 0


class AccountStatement(NamedTuple):
    """A browser's balances at a gateway, as its page shows them. Amounts are in wei.

    Attributes:
        account: The totals from all jobs, including what is saved up and what is paid.
        pending: The pay for accepted work that validators have not certified yet.
        certified: The pay for certified work in jobs that have not ended.
        sending: The transfers that are due, but not confirmed yet.
        is_invited: Whether the browser may compute.
    """

    account: GatewayAccount
    pending: int
    certified: int
    sending: int
    is_invited: bool


class ClosedJob(NamedTuple):
    """The final `payroll` of a job that the ledger has closed, and the total `wages` in wei of its honest browsers."""

    payroll: JobPayroll
    wages: int


def scale_claims(claims: Mapping[str, int], available: int) -> dict[str, int]:
    """Return each browser's claim to pay, reduced in proportion if together they exceed the wei that are `available`.

    A hostile sponsor can have a step computed many times and pay for it once. Without the reduction, the wages for that
    step could empty the gateway's wallet.
    """
    total = sum(claims.values())
    if total <= available:
        return dict(claims)
    return {signer: claim * available // total for signer, claim in claims.items()}


def ledger_path(client: ChainClient, node_folder: Path) -> Path:
    """Return the path of the SQLite file in which a gateway records its browsers' work and pay.

    Each deployment of the contracts has its own file, because their job IDs overlap.
    """
    return node_folder / LEDGERS_FOLDER / f"{chain_name(client.rpc)}-{client.deployment.fingerprint}.sqlite"


class BrowserLedger:
    """A gateway's database of the work that its browsers have computed, the pay that it owes them, and who is banned.

    Create it with `opened`. The methods block, may be called from any thread, and may raise `sqlite3.Error`.

    Attributes:
        min_payout: The wei below which a transfer is not worth its gas. Less than that is saved up.
        needs_invitations: Whether only invited devices may compute. On a host's page, confirmed people do instead.
    """

    def __init__(self, db: sqlite3.Connection, min_payout: int, needs_invitations: bool) -> None:
        self.min_payout = min_payout
        self.needs_invitations = needs_invitations
        self._db = db
        self._lock = threading.Lock()

    @classmethod
    @contextlib.contextmanager
    def opened(cls, path: Path | None, min_payout: int = 1, *, needs_invitations: bool = True) -> Iterator[Self]:
        """Open or create a gateway's ledger for the duration of the context. Without a `path`, it is kept in memory.

        Raises:
            HydraError: The file is damaged, or cannot be written.
        """
        if path is not None:
            filesystem.private_directory(path.parent)
        try:
            db = open_database(path, [_SCHEMA + invitations.SCHEMA])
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
        """Yield the ledger's SQLite connection, locked against other threads and processes.

        Commit unless the block raises.
        """
        with self._lock, transaction(self._db) as db:
            yield db

    # A job, from its first step to its end

    def open_job(self, job_id: int, terms: WageTerms) -> WageTerms:
        """Start recording browsers' pay for a job, and return the terms of pay that apply.

        If the job is already open, as after a restart, the terms that were first promised stay in force.
        """
        with self.transaction() as db:
            db.execute("INSERT OR IGNORE INTO jobs VALUES (?, ?)", (job_id, msgspec.json.encode(JobPayroll(terms))))
            return self._payrolls()[job_id].terms

    def payrolls(self) -> dict[int, JobPayroll]:
        """Return the payroll of each job whose browsers have not been paid out yet, by job ID, oldest first."""
        with self.transaction():
            return self._payrolls()

    def invited(self, signers: Iterable[str]) -> set[str]:
        """Return those of these browsers' addresses that may compute: not banned, and invited if that is required."""
        with self.transaction():
            return {signer for signer in signers if self._is_invited(signer)}

    def suspects(self) -> set[str]:
        """Return the browsers of any job in which the gateway was convicted, as long as the culprit is unknown.

        The gateway recomputes all results of these browsers.
        """
        untraced = [payroll for payroll in self.payrolls().values() if payroll.is_convicted and not payroll.is_traced]
        return {signer for payroll in untraced for signer in payroll.wages}

    def record(self, job_id: int, step: int, work: GradientWork) -> None:
        """Record the browsers' results for one step of a job, which earn pay once validators certify the step.

        Call this before the gradient is used. Otherwise, a crash could erase the evidence of who has signed a false
        result.
        """
        with self._changing(job_id) as payroll:
            for signer, samples in work.accepted.items():
                account = self._account(signer)
                account.samples += samples
                self._save(signer, account)
                # This makes the browser one of the `suspects` after a conviction, even if none of its work is
                # certified.
                payroll.wages.setdefault(signer, 0)
                self._db.execute("INSERT INTO credits VALUES (?, ?, ?, ?)", (job_id, step, signer, samples))
            rows = [(job_id, step, *each) for each in work.unchecked]
            self._db.executemany("INSERT INTO unchecked VALUES (?, ?, ?, ?, ?)", rows)
            payroll.computed += work.computed
            payroll.checked += work.checked
            payroll.delegated += sum(work.accepted.values())

    def certify(self, job_id: int, paid_samples: Mapping[int, int]) -> None:
        """Turn browsers' recorded work into wages, for the next run of steps that validators have certified.

        Args:
            job_id: The job.
            paid_samples: How many of the gateway's samples the job pays for, in each of those steps. A step that was
                computed twice is paid once, so its browsers share that pay.
        """
        with self._changing(job_id) as payroll:
            wages = Counter[str]()
            for step, credited in self._take_credits(job_id, before=max(paid_samples) + 1).items():
                claims = {signer: payroll.terms.wage(samples) for signer, samples in credited.items()}
                wages.update(scale_claims(claims, payroll.terms.wage(paid_samples.get(step, 0))))
            self._add_wages(payroll, wages)
            payroll.segments += 1

    def unchecked(self, job_id: int, step: int) -> list[UncheckedResult]:
        """Return the browsers' results that were used for a step without a check, in every attempt at that step."""
        with self.transaction() as db:
            rows = db.execute("SELECT signer, inputs, digest FROM unchecked WHERE job = ? AND step = ?", (job_id, step))
            return [UncheckedResult(*row) for row in rows]

    def mark_convicted(self, job_id: int) -> None:
        """Record that validators have proved one of the gateway's training steps in this job to be false.

        Until the culprit is found, all browsers that have worked in the job are `suspects`, whose results are all
        recomputed.
        """
        with self._changing(job_id) as payroll:
            payroll.is_convicted = True

    def ban(self, job_id: int, liars: Iterable[str], *, ends_trace: bool = False) -> None:
        """Ban the browsers that have returned a false result for good, and cancel their wages in this job.

        Args:
            job_id: The job in which they have lied.
            liars: Their addresses.
            ends_trace: Whether these are all the culprits of the gateway's conviction, so that the job's other browsers
                stop being `suspects`.
        """
        with self._changing(job_id) as payroll:
            payroll.is_traced |= ends_trace
            for signer in liars:
                payroll.liars.add(signer)
                invitations.revoke_key(self._db, signer)
                account = self._account(signer)
                account.is_banned = True
                self._save(signer, account)

    def close_job(self, job_id: int, paid_steps: int, earned: int) -> ClosedJob:
        """Settle an ended job: turn its honest browsers' wages into payments or savings, and delete its records.

        Args:
            job_id: The job.
            paid_steps: The number of steps that the job has paid for. Later work earns nothing.
            earned: The wei that the job has paid the gateway. The browsers get no more than this in total.
        """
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

    def set_payout(self, signer: str, payout: str) -> None:
        """Send all further pay of the browser `signer` to the address `payout`, or to its own if that is ""."""
        with self.transaction():
            account = self._account(signer)
            if account.payout != payout:
                account.payout = payout
                self._save(signer, account)

    def recipient(self, signer: str) -> str:
        """Return the address to which the pay of the browser `signer` is sent."""
        with self.transaction():
            return self._account(signer).payout or signer

    def statement(self, signer: str) -> AccountStatement:
        """Return the balances of the browser with the address `signer`. They are all zero for an unknown address."""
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
        """Return the total wei that the gateway holds for browsers whose pay is too small to be worth a transfer."""
        with self.transaction() as db:
            rows = db.execute("SELECT account FROM accounts")
            return sum(msgspec.json.decode(account, type=GatewayAccount).saved for (account,) in rows)

    def payments(self) -> list[Payment]:
        """Return the transfers to browsers that are due and not yet marked as sent, oldest first."""
        with self.transaction():
            return self._payments()

    def mark_sent(self, payment: Payment) -> None:
        """Record that a payment has reached its browser, so that it is no longer due. Safe to repeat."""
        with self.transaction() as db:
            if db.execute("DELETE FROM payments WHERE id = ?", (payment.id,)).rowcount:
                account = self._account(payment.signer)
                account.paid += payment.wei
                self._save(payment.signer, account)

    # Parts of a transaction

    @contextlib.contextmanager
    def _changing(self, job_id: int) -> Iterator[JobPayroll]:
        """Yield a job's payroll within a transaction, and save the changes to it."""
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

"""A gateway's books, in one SQLite file. Every change is one transaction, so a crash neither loses nor doubles money.

A browser's money passes through these stages:

    credit     an accepted result, until its step is certified
    position   wages and pledged bond in a job that has not ended; a false result in that job forfeits them
    bond       held back between jobs; its owner can withdraw it
    payment    on its way to the payout address, or sent

A bond *moves* into a job's position. It can therefore neither back two jobs, nor leave while an accusation is possible.
"""

import contextlib
import secrets
import sqlite3
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Self

import msgspec

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.database import open_database, transaction
from hydra_node.chain.deployment import chain_name
from hydra_node.errors import HydraError
from hydra_node.gateway.pay import bonds, invitations
from hydra_node.gateway.pay.bonds import WageTerms
from hydra_node.gateway.visitor import Visitor
from hydra_node.session.session import LEDGERS_FOLDER
from hydra_node.system import filesystem

MAX_POSITIONS = 1000  # the most strangers with pay in one job, since each can cost the gateway a transfer
SUBNET_SHARE = 8  # a subnet may open one in this many of the positions that the others leave
REGULAR_DIVISOR = 20  # a key with this part of a full bond is no stranger
ABSENCE_SECONDS = 30 * 86_400  # after which a bond is sent unasked, since its owner may have lost the key

# Amounts are text or JSON, because SQLite's integers are too small for wei.
_SCHEMA = """
CREATE TABLE IF NOT EXISTS accounts (signer TEXT PRIMARY KEY, account BLOB);
CREATE TABLE IF NOT EXISTS jobs (job INTEGER PRIMARY KEY, book BLOB);
CREATE TABLE IF NOT EXISTS credits (job INTEGER, step INTEGER, signer TEXT, samples INTEGER);
CREATE INDEX IF NOT EXISTS credits_by_signer ON credits (signer);
CREATE TABLE IF NOT EXISTS unchecked (job INTEGER, step INTEGER, signer TEXT, inputs BLOB, digest TEXT);
CREATE TABLE IF NOT EXISTS payments (id TEXT PRIMARY KEY, signer TEXT, address TEXT, wei TEXT);
"""


class Unchecked(NamedTuple):
    """A result that was used as it came: the `digest` that `signer` signed, and the digest of what it was given."""

    signer: str
    inputs: bytes
    digest: str


class Payment(NamedTuple):
    """A transfer that is due. Its `id` keeps it from being sent twice."""

    id: str
    signer: str
    address: str
    wei: int


class GatewayAccount(msgspec.Struct):
    """What a gateway knows about one key across jobs.

    Attributes:
        payout: The address that receives the key's pay.
        bond: Held-back wei that are pledged to no job.
        earned: The wei that the key has earned with certified work.
        paid: The wei that were sent to the payout address.
        samples: The number of samples accepted from the key.
        seen_at: The Unix time of its latest connection or result.
        withdrawals: How often it has asked to leave. It signs this number, so a request cannot be replayed.
        is_leaving: Whether nothing is to be held back.
        is_banned: Whether it has returned a false result.
    """

    payout: str
    bond: int = 0
    earned: int = 0
    paid: int = 0
    samples: int = 0
    seen_at: float = 0.0
    withdrawals: int = 0
    is_leaving: bool = False
    is_banned: bool = False


class Position(msgspec.Struct):
    """The wei that one key has at stake in one job: its `pledge` from earlier jobs, and its certified `wages`."""

    subnet: str
    pledge: int = 0
    wages: int = 0
    is_forfeited: bool = False

    @property
    def bond(self) -> int:
        return 0 if self.is_forfeited else self.pledge + self.wages


class JobBook(msgspec.Struct):
    """A job whose browsers are yet to be paid.

    Attributes:
        terms: What was promised when the gateway first offered the job.
        positions: The wei that each key has at stake in the job.
        segments: How many certified segments have been turned into wages.
        is_convicted: Whether validators have found a false step of the gateway's.
        is_traced: Whether the gateway has recomputed that step.
        computed: The samples that the gateway has computed.
        delegated: The samples that it has accepted from browsers.
        checked: The delegated samples that the gateway has recomputed.
        banned: The keys that it has caught lying.
    """

    terms: WageTerms
    positions: dict[str, Position] = {}
    segments: int = 0
    is_convicted: bool = False
    is_traced: bool = False
    computed: int = 0
    delegated: int = 0
    checked: int = 0
    banned: int = 0

    def has_room(self, subnet: str) -> bool:
        """Return whether a stranger from this subnet may open a position."""
        own = sum(position.subnet == subnet for position in self.positions.values())
        others = len(self.positions) - own
        return SUBNET_SHARE * own < MAX_POSITIONS - others


class Work(NamedTuple):
    """The outcome of one gradient: the `accepted` samples of each browser, and those that the gateway computed."""

    accepted: Mapping[Visitor, int]
    unchecked: Sequence[Unchecked] = ()
    computed: int = 0
    checked: int = 0


class Statement(NamedTuple):
    """An account, with its wei in credits (`pending`), in positions (`locked`) and in payments (`sending`)."""

    account: GatewayAccount
    pending: int
    locked: int
    sending: int
    is_invited: bool


class ClosedJob(NamedTuple):
    """A job's last `book`, the `wages` of its honest browsers, and the wei that liars have `forfeited`."""

    book: JobBook
    wages: int
    forfeited: int


def ledger_path(client: ChainClient, node_folder: Path) -> Path:
    """Return where a gateway keeps its ledger. Each deployment has its own, because their job IDs overlap."""
    return node_folder / LEDGERS_FOLDER / f"{chain_name(client.rpc)}-{client.deployment.fingerprint}.sqlite"


class PayoutBook:
    """The books of one gateway. Methods block, may be called from any thread, and may raise `sqlite3.Error`.

    Attributes:
        min_payout: The wei below which a payment is not worth the gas. Less than that stays in the bond.
    """

    def __init__(self, db: sqlite3.Connection, min_payout: int) -> None:
        self.min_payout = min_payout
        self._db = db
        self._lock = threading.Lock()

    @classmethod
    @contextlib.contextmanager
    def opened(cls, path: Path | None, min_payout: int = 1) -> Iterator[Self]:
        """Open or create a ledger; without a `path`, in memory. Raises HydraError."""
        if path is not None:
            filesystem.private_directory(path.parent)
        try:
            db = open_database(path, _SCHEMA + invitations.SCHEMA)
        except sqlite3.Error as error:
            what = f"cannot open the gateway's ledger {path} ({error})"
            raise HydraError(what, remedy="free up disk space, or restore the file from a backup") from error
        ledger = cls(db, min_payout)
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
        """Begin a job's book and return its terms. After a restart, these are the ones that were first promised."""
        with self.transaction() as db:
            db.execute("INSERT OR IGNORE INTO jobs VALUES (?, ?)", (job_id, msgspec.json.encode(JobBook(terms))))
            return self._books()[job_id].terms

    def books(self) -> dict[int, JobBook]:
        """Return the jobs that have not been closed, oldest first."""
        with self.transaction():
            return self._books()

    def pledge(self, job_id: int, visitors: Iterable[Visitor]) -> dict[str, int]:
        """Move as much of each visitor's bond into a job as it needs, and return the wei that back its results.

        Visitors who must get no work are left out. An invitation does not count while its key may be the cause of
        a conviction, or one faulty device could cost a stake in each job until it is traced.
        """
        backing = {}
        with self._changing(job_id) as book:
            untraced = [each for each in self._books().values() if each.is_convicted and not each.is_traced]
            suspects = {signer for each in untraced for signer in each.positions}
            for signer, payout, subnet in visitors:
                account = self._account(signer) or GatewayAccount(payout)
                vouched = 0 if signer in suspects else invitations.vouched(self._db, signer)
                is_regular = REGULAR_DIVISOR * account.bond >= book.terms.liability
                is_known = signer in book.positions or is_regular or vouched
                if account.is_banned or not (is_known or book.has_room(subnet)):
                    continue
                position = book.positions.get(signer, Position(subnet))
                added = min(account.bond, book.terms.liability - vouched - position.bond)
                if added > 0:
                    account.bond -= added
                    position.pledge += added
                    book.positions[signer] = position
                    self._save(signer, account)
                backing[signer] = vouched + position.bond
        return backing

    def record(self, job_id: int, step: int, work: Work) -> None:
        """Credit a gradient's results. This must precede its use, or a crash would erase the trace of a lie."""
        with self._changing(job_id) as book:
            for (signer, payout, subnet), samples in work.accepted.items():
                account = self._account(signer) or GatewayAccount(payout)
                account.samples += samples
                account.seen_at = time.time()
                self._save(signer, account)
                book.positions.setdefault(signer, Position(subnet))
                self._db.execute("INSERT INTO credits VALUES (?, ?, ?, ?)", (job_id, step, signer, samples))
            rows = [(job_id, step, *each) for each in work.unchecked]
            self._db.executemany("INSERT INTO unchecked VALUES (?, ?, ?, ?, ?)", rows)
            book.computed += work.computed
            book.checked += work.checked
            book.delegated += sum(work.accepted.values())

    def certify(self, job_id: int, paid_samples: Mapping[int, int]) -> None:
        """Turn the credits of the next segment into wages, given the gateway's samples in each of its steps."""
        with self._changing(job_id) as book:
            wages = Counter[str]()
            for step, credited in self._take_credits(job_id, before=max(paid_samples) + 1).items():
                claims = {signer: book.terms.wage(samples) for signer, samples in credited.items()}
                wages.update(bonds.within(claims, book.terms.wage(paid_samples.get(step, 0))))
            self._add_wages(book, wages)
            book.segments += 1

    def unchecked(self, job_id: int, step: int) -> list[Unchecked]:
        """Return the results that entered a step unchecked, in any launch."""
        with self.transaction() as db:
            rows = db.execute("SELECT signer, inputs, digest FROM unchecked WHERE job = ? AND step = ?", (job_id, step))
            return [Unchecked(*row) for row in rows]

    def mark_convicted(self, job_id: int) -> None:
        """Note that validators have found a false step of the gateway's, for which any browser may be to blame."""
        with self._changing(job_id) as book:
            book.is_convicted = True

    def forfeit(self, job_id: int, liars: Iterable[str], *, ends_trace: bool = False) -> None:
        """Ban keys, and keep what they have at stake in this job. If that `ends_trace`, the others are cleared."""
        with self._changing(job_id) as book:
            book.is_traced |= ends_trace
            for signer in liars:
                invitations.revoke_key(self._db, signer)
                position = book.positions.get(signer, Position(""))
                book.banned += not position.is_forfeited
                position.is_forfeited = True
                account = self._account(signer)
                if account is not None:  # otherwise it has nothing to lose, and new keys are free
                    account.is_banned = account.is_leaving = True
                    self._release(signer, account)

    def close_job(self, job_id: int, paid_steps: int, earned: int) -> ClosedJob:
        """Release the positions of a job that has ended, and has paid the gateway `earned` wei for `paid_steps`."""
        with self.transaction() as db:
            book = self._books()[job_id]
            # The last segments may no longer be available, so their credits share what the job has paid for them.
            credited = sum(self._take_credits(job_id, before=paid_steps).values(), Counter[str]())
            claims = {signer: book.terms.wage(samples) for signer, samples in credited.items()}
            promised = sum(position.wages for position in book.positions.values())
            self._add_wages(book, bonds.within(claims, max(0, earned - promised)))

            # Forfeited wages count too, or they would pass to the liar's other keys.
            funded = bonds.within({signer: position.wages for signer, position in book.positions.items()}, earned)
            wages = forfeited = 0
            for signer, position in book.positions.items():
                if position.is_forfeited:
                    forfeited += position.pledge + funded[signer]
                    continue
                wages += funded[signer]
                account = self._known_account(signer)
                account.bond += position.pledge
                self._release(signer, account, funded[signer], book.terms.liability - invitations.vouched(db, signer))

            db.execute("DELETE FROM credits WHERE job = ?", (job_id,))
            db.execute("DELETE FROM unchecked WHERE job = ?", (job_id,))
            db.execute("DELETE FROM jobs WHERE job = ?", (job_id,))
        return ClosedJob(book, wages, forfeited)

    # A visitor's account

    def arrive(self, visitor: Visitor) -> bool:
        """Note that a visitor wants to compute, and where it wants its pay. Return False if it is banned."""
        with self.transaction():
            account = self._account(visitor.signer)
            if account is None:
                return True
            if not account.is_banned:
                account.payout = visitor.payout
                account.seen_at = time.time()
                account.is_leaving = False
                self._save(visitor.signer, account)
            return not account.is_banned

    def withdraw(self, signer: str, payout: str) -> None:
        """Pay out a key's free bond now, and each of its positions when that job ends."""
        with self.transaction():
            account = self._account(signer)
            if account is not None:
                account.payout = payout
                account.withdrawals += 1
                account.is_leaving = True
                self._release(signer, account)

    def release_absent(self, now: float) -> None:
        """Withdraw for every key that has stayed away for a long time, as of the Unix time `now`."""
        with self.transaction():
            for signer, account in self._accounts().items():
                if not account.is_leaving and now - account.seen_at > ABSENCE_SECONDS:
                    account.is_leaving = True
                    self._release(signer, account)

    def statement(self, signer: str) -> Statement:
        """Return a key's balances, which are all zero for an unknown key."""
        with self.transaction() as db:
            credited = dict(db.execute("SELECT job, SUM(samples) FROM credits WHERE signer = ? GROUP BY job", [signer]))
            pending = locked = 0
            for job_id, book in self._books().items():
                position = book.positions.get(signer)
                if position is not None and not position.is_forfeited:
                    pending += book.terms.wage(credited.get(job_id, 0))
                    locked += position.bond
            sending = sum(payment.wei for payment in self._payments() if payment.signer == signer)
            account = self._account(signer) or GatewayAccount(signer)
            return Statement(account, pending, locked, sending, invitations.vouched(db, signer) > 0)

    # The gateway's debts

    def held(self) -> int:
        """Return the wei in the gateway's wallet that are its browsers' bonds from jobs that have ended."""
        with self.transaction():
            positions = [position for book in self._books().values() for position in book.positions.values()]
            pledged = sum(position.pledge for position in positions if not position.is_forfeited)
            return pledged + sum(account.bond for account in self._accounts().values())

    def payments(self) -> list[Payment]:
        """Return the transfers that are due."""
        with self.transaction():
            return self._payments()

    def mark_sent(self, payment: Payment) -> None:
        """Record a successful transfer. Safe to repeat."""
        with self.transaction() as db:
            if db.execute("DELETE FROM payments WHERE id = ?", (payment.id,)).rowcount:
                account = self._known_account(payment.signer)
                account.paid += payment.wei
                self._save(payment.signer, account)

    # Parts of a transaction

    @contextlib.contextmanager
    def _changing(self, job_id: int) -> Iterator[JobBook]:
        with self.transaction() as db:
            book = self._books().get(job_id)
            if book is None:  # a job can end while a step of it is still being computed
                raise sqlite3.IntegrityError(f"job {job_id} is closed")
            yield book
            db.execute("UPDATE jobs SET book = ? WHERE job = ?", (msgspec.json.encode(book), job_id))

    def _release(self, signer: str, account: GatewayAccount, wages: int = 0, wanted_bond: int = 0) -> None:
        """Add wages to an account, make a payment of what is not held back, and save the account."""
        if account.is_leaving:
            released = bonds.release(0, account.bond + wages, 0, self.min_payout)
        else:
            released = bonds.release(account.bond, wages, wanted_bond, self.min_payout)
        account.bond = released.bond
        if released.payment:
            row = (secrets.token_hex(16), signer, account.payout, str(released.payment))
            self._db.execute("INSERT INTO payments VALUES (?, ?, ?, ?)", row)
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

    def _add_wages(self, book: JobBook, wages: Mapping[str, int]) -> None:
        for signer, wei in wages.items():
            position = book.positions[signer]
            position.wages += wei
            if not position.is_forfeited:
                account = self._known_account(signer)
                account.earned += wei
                self._save(signer, account)

    def _books(self) -> dict[int, JobBook]:
        rows = self._db.execute("SELECT job, book FROM jobs ORDER BY job")
        return {job_id: msgspec.json.decode(book, type=JobBook) for job_id, book in rows}

    def _payments(self) -> list[Payment]:
        rows = self._db.execute("SELECT id, signer, address, wei FROM payments ORDER BY rowid")
        return [Payment(name, signer, address, int(wei)) for name, signer, address, wei in rows]

    def _accounts(self) -> dict[str, GatewayAccount]:
        rows = self._db.execute("SELECT signer, account FROM accounts")
        return {signer: msgspec.json.decode(account, type=GatewayAccount) for signer, account in rows}

    def _account(self, signer: str) -> GatewayAccount | None:
        row = self._db.execute("SELECT account FROM accounts WHERE signer = ?", (signer,)).fetchone()
        return msgspec.json.decode(row[0], type=GatewayAccount) if row else None

    def _known_account(self, signer: str) -> GatewayAccount:
        account = self._account(signer)
        assert account is not None, "every position and payment has an account"
        return account

    def _save(self, signer: str, account: GatewayAccount) -> None:
        self._db.execute("REPLACE INTO accounts VALUES (?, ?)", (signer, msgspec.json.encode(account)))

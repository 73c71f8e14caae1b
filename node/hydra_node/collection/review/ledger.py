"""What is known and decided about each item of one deployment's campaigns, in SQLite.

Every source of knowledge has columns of its own, and none overwrites another's. It therefore does not matter in which
order checks, votes, decisions and the final scores arrive, or which process stores them. The view `reviewed` combines
them into an item's state, and is the only place where that rule is written.

On a host, all that lasts is in the record of the campaign's collection, and this database is only an index of it. The
column `campaign` then has the collection's number, whichever of its campaigns has taken a submission.

The table `submissions` has a row for each revealed submission, by its ID on chain:

    invitation    the key of the invitation under which it was made, or ""
    is_checked    whether a validator's check has arrived
    is_stored     whether this machine has the payload
    rejection     why validators reject all of it, or ""
    paid_wei      its pay as a decimal string, or NULL before the final scores
    is_reviewed   whether the sponsor has decided anything about it
    drop_all      the sponsor's `ItemVerdict` if all of it is dropped
    voted_at      a number that grows whenever its votes change
    commitment    the hash under which it was announced, by which its collection knows it
    needs_no_score  whether a collection holds it, and its items stay even if validators have not scored them
    contradicts, comparison  see `ReviewedSubmission`
    compared_among  a digest of all items with which it was last compared

The table `items` has a row for each of their items:

    advice                       why one validator would reject the item; "" if it would not, and NULL before its check
    score, score_reason          the final result, which replaces the advice
    anomaly, clip                see `CheckedItem`; the measures of a clip are JSON
    doubt, fault                 see `assess_clips`
    personal_data, moderation    each screen's flags with commas between them, or NULL before it has read the item
    decision, corrections        the sponsor's `ItemVerdict`, and a JSON list of `Correction`s
    votes_for, votes_against     the listeners' tally, and in `heard` their reason against the item
    groups                       a JSON list of its `Delivery.groups`, once its payload is stored
    contradiction                see `ReviewedItem`
    lot                          a random number, which orders the clips that nobody doubts

In the table `votes`, a row without a verdict is a clip that is assigned to a listener.
"""

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from enum import StrEnum, auto
from pathlib import Path
from typing import Self

import msgspec

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.review.delivery import Delivery
from hydra_node.errors import HydraError
from hydra_node.networks.own_host import own_collections
from hydra_node.storage.withdrawals import network_name
from hydra_node.system.database import open_database, transaction
from hydra_node.system.filesystem import private_directory

BOUGHT_FOLDER = "bought"
"""The folder of a Hydra home with the collections that it has bought on public chains, by the network's name."""
AGREEING_VOTES = 2
"""How many listeners must agree in order to confirm or to drop a clip."""
UNDECIDED = f"clip NOT NULL AND advice = '' AND decision IS NULL AND max(votes_for, votes_against) < {AGREEING_VOTES}"
"""The SQL condition that selects the recordings in the table `items` on which people can still vote.

A validator has accepted such a recording, the sponsor has not decided about it, and too few votes agree so far.
"""
_SCHEMA = f"""
CREATE TABLE IF NOT EXISTS campaigns (campaign INTEGER PRIMARY KEY, delivery, votes_until DEFAULT 0);
CREATE TABLE IF NOT EXISTS submissions (
    submission INTEGER PRIMARY KEY, campaign, contributor, invitation, payload, is_withdrawn DEFAULT 0, paid_wei,
    is_checked DEFAULT 0, is_stored DEFAULT 0, rejection DEFAULT '', is_reviewed DEFAULT 0, drop_all, voted_at DEFAULT 0
);
CREATE TABLE IF NOT EXISTS items (
    campaign, submission INTEGER REFERENCES submissions ON DELETE CASCADE, item, advice, score, score_reason, anomaly,
    clip, doubt, fault, personal_data, moderation, decision, corrections, votes_for DEFAULT 0, votes_against DEFAULT 0,
    heard, groups, lot DEFAULT (random()), PRIMARY KEY (submission, item)
);
CREATE TABLE IF NOT EXISTS votes (
    campaign, submission INTEGER REFERENCES submissions ON DELETE CASCADE, item, listener, verdict, ticket, assigned_at,
    PRIMARY KEY (submission, item, listener)
);
CREATE INDEX IF NOT EXISTS by_contributor ON submissions (campaign, contributor);
CREATE INDEX IF NOT EXISTS by_mark ON submissions (voted_at);
CREATE INDEX IF NOT EXISTS by_listener ON votes (listener, campaign);
CREATE INDEX IF NOT EXISTS by_doubt ON items (campaign, doubt) WHERE {UNDECIDED};
CREATE INDEX IF NOT EXISTS by_lot ON items (campaign, lot) WHERE {UNDECIDED};
"""
# A score of 0 without a reason only says that the final scores have left the item out.
_LACKS_SCORE = """needs_no_score AND rejection IN ('', 'payload-unavailable')
    AND NOT coalesce(score, 0) AND coalesce(score_reason, '') = ''"""
_WITH_COLLECTIONS = f"""
ALTER TABLE submissions ADD commitment;
ALTER TABLE submissions ADD needs_no_score DEFAULT 0;
DROP VIEW IF EXISTS reviewed;
CREATE VIEW reviewed AS SELECT *,
    coalesce(score_reason, advice, '') AS reason,
    coalesce(drop_all, decision, heard) AS drop_reason,
    CASE WHEN NOT iif({_LACKS_SCORE}, coalesce(advice, '') = '', coalesce(score > 0, advice = '', 0)) THEN 'rejected'
        WHEN drop_all NOT NULL OR decision != 'keep' THEN 'dropped'
        WHEN decision = 'keep' THEN 'kept'
        WHEN votes_against >= {AGREEING_VOTES} AND corrections IS NULL THEN 'dropped'
        WHEN personal_data != '' THEN 'withheld'
        WHEN moderation != '' THEN 'flagged'
        ELSE 'kept' END AS state,
    CASE WHEN corrections NOT NULL THEN 'corrected'
        WHEN decision = 'keep' OR votes_for >= {AGREEING_VOTES} THEN 'confirmed'
        WHEN {_LACKS_SCORE} AND advice IS NULL THEN 'unscored'
        ELSE 'unchecked' END AS result
FROM submissions CROSS JOIN items USING (campaign, submission);
"""
_WITH_COMPARISONS = """
ALTER TABLE submissions ADD contradicts;
ALTER TABLE submissions ADD comparison DEFAULT '';
ALTER TABLE submissions ADD compared_among;
ALTER TABLE items ADD contradiction DEFAULT '';
"""
_MIGRATIONS = (_SCHEMA, _WITH_COLLECTIONS, _WITH_COMPARISONS)


class ItemState(StrEnum):
    """Whether a submitted item is in a campaign's dataset, and why. Only kept and flagged items are."""

    KEPT = auto()
    # The classifier errs most on harmless texts about some groups, so removing what it flags would bias the dataset.
    FLAGGED = auto()  # in the dataset, with a moderation flag that awaits a decision
    WITHHELD = auto()  # left out for personal data, until the sponsor restores it
    DROPPED = auto()  # by the sponsor or by listeners
    REJECTED = auto()  # by the validators


class ItemVerdict(StrEnum):
    """What the sponsor, or a person who listens to recordings in order to check them, says about a submitted item.

    `KEEP` approves the item, and `SKIP` gives no opinion. Every other value is a reason to drop the item. The reasons
    are a fixed list, so that the host's web page can show them to the contributor in the contributor's language.
    """

    KEEP = auto()
    SKIP = auto()
    WRONG_WORDS = auto()
    CUT_OFF = auto()
    HARD_TO_HEAR = auto()
    OTHER = auto()


DROP_REASONS = tuple(each for each in ItemVerdict if each not in (ItemVerdict.KEEP, ItemVerdict.SKIP))


@dataclass(frozen=True)
class ReviewLedger:
    """The SQLite database with the checks, votes and sponsor's decisions for every item that campaigns have received.

    There is one file for each network, which threads and processes may share. A change is on disk when its method
    returns or its transaction ends. Every method raises HydraError if the file is damaged.

    Attributes:
        path: The database's file.
        collections: The network's collections, if this machine is its host.
        bought: On a public chain, those of the ended campaigns that this home has sponsored.
    """

    path: Path
    collections: Collections | None = None
    bought: Collections | None = None

    @classmethod
    def of(cls, home: Path, client: ChainClient) -> Self:
        """Return the review database for the network of `client`, which all wallets in Hydra's `home` share."""
        network, host_key = network_name(client), client.rpc.host_key
        bought = Collections(home / BOUGHT_FOLDER / network) if host_key is None else None
        return cls(home / "reviews" / f"{network}.sqlite", own_collections(home, host_key), bought)

    def collection(self, campaign: int) -> Collection | None:
        """Return the collection of a campaign, if this machine is the host that has one."""
        return self.collections.get(campaign) if self.collections else None

    @property
    def network(self) -> str:
        """The name of the chain and contracts whose campaigns this database holds. See `network_name`."""
        return self.path.stem

    def add_delivery(self, delivery: Delivery) -> None:
        """Record a campaign's columns and the folder with its data, for `delivery` to return later."""
        if delivery != self.delivery(delivery.campaign):
            row = (delivery.campaign, msgspec.json.encode(delivery))
            self.write("REPLACE INTO campaigns (campaign, delivery) VALUES (?, ?)", [row])

    def delivery(self, campaign: int) -> Delivery | None:
        """Return the reader of a campaign's downloaded submissions, or None if this machine has none."""
        rows = self.read("SELECT delivery FROM campaigns WHERE campaign = ?", campaign)
        return msgspec.json.decode(rows[0]["delivery"], type=Delivery) if rows else None

    def forget(self, payloads: Iterable[str]) -> None:
        """Delete what the database repeats of the content of the submissions with these CIDs."""
        chosen = "SELECT submission FROM submissions WHERE payload IN (SELECT value FROM json_each(?))"
        update = "UPDATE items SET corrections = NULL, groups = NULL WHERE coalesce(corrections, groups) NOT NULL"
        self.write(f"{update} AND submission IN ({chosen})", [(msgspec.json.encode([*payloads]).decode(),)])

    def read(self, query: str, *values: object) -> list[sqlite3.Row]:
        """Run an SQL query with `values` for its placeholders, and return all rows."""
        with self._opened() as database:
            return database.execute(query, values).fetchall()

    def write(self, statement: str, rows: Iterable[tuple[object, ...]]) -> int:
        """Run an SQL statement for each of the `rows` in one transaction, and return how many rows it changed."""
        with self.writing() as database:
            return database.executemany(statement, rows).rowcount

    @contextmanager
    def writing(self) -> Iterator[sqlite3.Connection]:
        """Open the database, and yield a connection whose statements form one transaction. An error rolls it back."""
        with self._opened() as database, transaction(database):
            yield database

    @contextmanager
    def _opened(self) -> Iterator[sqlite3.Connection]:
        private_directory(self.path.parent)
        try:
            with closing(open_database(self.path, _MIGRATIONS)) as database:
                database.row_factory = sqlite3.Row
                yield database
        except sqlite3.DatabaseError as error:
            raise HydraError(
                f"cannot use the reviews in {self.path}: {error}",
                remedy="run: hydra-node host start"
                if self.collections
                else "free some disk space; if the file is damaged, restore it from a backup",
            ) from error

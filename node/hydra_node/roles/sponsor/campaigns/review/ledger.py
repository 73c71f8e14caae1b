"""The flags and decisions of one deployment's campaigns. Every change is on disk when its method returns."""

import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import astuple, dataclass
from enum import StrEnum, auto
from pathlib import Path
from typing import Any, NamedTuple, Self

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.database import open_database, transaction
from hydra_node.errors import HydraError
from hydra_node.roles.participant.withdrawals import network_name
from hydra_node.roles.sponsor.campaigns.review.delivery import Delivery
from hydra_node.system.filesystem import private_directory

WHOLE_SUBMISSION = -1
"""The index under which a decision about a whole submission is kept."""
_SCHEMA = """
PRAGMA synchronous = FULL;
CREATE TABLE IF NOT EXISTS deliveries (campaign PRIMARY KEY, sponsor, folder, manifest_cid, scores_cid);
CREATE TABLE IF NOT EXISTS findings (
    campaign, screen, submission, item, flags, PRIMARY KEY (campaign, screen, submission, item)
);
CREATE TABLE IF NOT EXISTS decisions (campaign, submission, item, decision, PRIMARY KEY (campaign, submission, item));
"""


class Screen(StrEnum):
    """An advisory check."""

    PERSONAL_DATA = auto()
    MODERATION = auto()


class Decision(StrEnum):
    """What the sponsor has done with a submission or an item."""

    DROP = auto()
    RESTORE = auto()


class ItemPosition(NamedTuple):
    """Where an item is in its campaign."""

    submission: int
    item: int


@dataclass(frozen=True)
class ReviewStore:
    """A SQLite file that threads and processes may share. Every method raises HydraError if it is damaged."""

    path: Path

    @classmethod
    def of(cls, home: Path, client: ChainClient) -> Self:
        """Return the ledger of a client's deployment. It is in the home, so that it holds for every data directory."""
        return cls(home / "reviews" / f"{network_name(client)}.sqlite")

    def add_delivery(self, delivery: Delivery) -> None:
        """Record where a campaign's data is. A review of other data under the same number is forgotten."""
        earlier = self.delivery(delivery.campaign)
        # Only a host that restores a backup changes a final result. The positions then refer to other items.
        if earlier and earlier.scores_cid != delivery.scores_cid:
            self._write("DELETE FROM findings WHERE campaign = ?", [(delivery.campaign,)])
            self._write("DELETE FROM decisions WHERE campaign = ?", [(delivery.campaign,)])
        self._write("REPLACE INTO deliveries VALUES (?, ?, ?, ?, ?)", [astuple(delivery)])

    def delivery(self, campaign: int) -> Delivery | None:
        """Return a campaign's data, if this machine has fetched it."""
        rows = self._read("SELECT * FROM deliveries WHERE campaign = ?", campaign)
        return Delivery(*rows[0]) if rows else None

    # Flags

    def add_findings(self, campaign: int, screen: Screen, flags: Mapping[ItemPosition, Iterable[str]]) -> None:
        """Record that items were screened, also those that got no flag."""
        rows = [(campaign, screen, *place, ",".join(sorted(found))) for place, found in flags.items()]
        self._write("REPLACE INTO findings VALUES (?, ?, ?, ?, ?)", rows)

    def screened(self, campaign: int, screen: Screen) -> set[ItemPosition]:
        rows = self._read("SELECT submission, item FROM findings WHERE campaign = ? AND screen = ?", campaign, screen)
        return {ItemPosition(*row) for row in rows}

    def flags(self, campaign: int, screen: Screen) -> dict[ItemPosition, tuple[str, ...]]:
        """Return one screen's flags, for the items that have any."""
        query = "SELECT submission, item, flags FROM findings WHERE campaign = ? AND screen = ? AND flags != ''"
        rows = self._read(query, campaign, screen)
        return {ItemPosition(submission, item): tuple(flags.split(",")) for submission, item, flags in rows}

    # Decisions

    def decide(self, campaign: int, places: Iterable[ItemPosition], decision: Decision) -> None:
        self._write("REPLACE INTO decisions VALUES (?, ?, ?, ?)", [(campaign, *place, decision) for place in places])

    def decisions(self, campaign: int) -> dict[ItemPosition, Decision]:
        rows = self._read("SELECT submission, item, decision FROM decisions WHERE campaign = ?", campaign)
        return {ItemPosition(submission, item): Decision(decision) for submission, item, decision in rows}

    def _read(self, query: str, *values: object) -> list[Any]:
        with self._opened() as database:
            return database.execute(query, values).fetchall()

    def _write(self, statement: str, rows: Iterable[tuple[object, ...]]) -> None:
        with self._opened() as database, transaction(database):
            database.executemany(statement, rows)

    @contextmanager
    def _opened(self) -> Iterator[sqlite3.Connection]:
        private_directory(self.path.parent)
        try:
            with closing(open_database(self.path, _SCHEMA)) as database:
                yield database
        except sqlite3.DatabaseError as error:
            raise HydraError(
                f"cannot use the reviews in {self.path}: {error}",
                remedy="if the file is damaged, restore it from a backup, or delete it and review again",
            ) from error

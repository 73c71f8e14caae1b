"""Search a campaign's accepted items for personal data and hate speech, and record the findings for the sponsor.

The findings affect no pay. Each item is read once, and an interrupted run resumes.
"""

import asyncio
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum, auto
from itertools import groupby
from operator import itemgetter

from filelock import AsyncFileLock

from hydra_node.collection.review.delivery import Delivery
from hydra_node.collection.review.ledger import ReviewLedger
from hydra_node.datasets.items import Item
from hydra_node.datasets.readers import personal_data
from hydra_node.errors import HydraError, UnsupportedModelError
from hydra_node.events import Busy, Listener, Note, Notice
from hydra_node.system import extras
from hydra_node.system.terminal import pluralize


class ScreeningKind(StrEnum):
    """What submitted texts are searched for: personal data, or hate speech and threats (moderation).

    The value is the name of the column in the review's database that holds the findings.
    """

    PERSONAL_DATA = auto()
    MODERATION = auto()


NO_MODEL = "none"
LIMITS = "the check for hate speech and threats reads English only, and misses much even there"
# A batch is seconds of work, which an interruption loses.
_ITEMS_AT_ONCE = {ScreeningKind.MODERATION: 128, ScreeningKind.PERSONAL_DATA: 4096}
_SOUGHT = {ScreeningKind.MODERATION: "hate speech", ScreeningKind.PERSONAL_DATA: "personal data"}
_WAYS_ON = (
    "retry when online; or name a folder with a copy of unitary/toxic-bert: hydra-node config set moderation FOLDER; "
    f"or go on without the check: hydra-node config set moderation {NO_MODEL}"
)

Check = Callable[[Sequence[str]], Sequence[Iterable[str]]]
"""A function that searches texts, and returns for each text the kinds of problem found in it, such as "threat"."""


def unscreened(delivery: Delivery, ledger: ReviewLedger, screen: ScreeningKind) -> list[sqlite3.Row]:
    """Return the downloaded items of a campaign that have not been searched yet for personal data or for hate speech.

    `screen` chooses between the two. Each row has the columns `submission`, `payload` and `item`.
    """
    has_names = any(column.kind == "category" and column.role != "label" for column in delivery.columns)
    applies = delivery.has_texts or (has_names and screen is ScreeningKind.PERSONAL_DATA)
    if not applies:
        return []
    query = f"""SELECT submission, payload, item FROM reviewed WHERE campaign = ? AND {screen} IS NULL
        AND is_stored AND NOT is_withdrawn AND state != 'rejected' ORDER BY submission, item"""
    return ledger.read(query, delivery.campaign)


@dataclass(frozen=True)
class Screening:
    """Searches the texts that one campaign has received for personal data and hate speech, and stores the findings.

    Attributes:
        delivery: Reads the campaign's items.
        ledger: The review's database, which receives the findings.
        model: The classifier for hate speech: "" for the default, a folder, or "none" to skip that search.
        report: Receives the progress and warnings.
    """

    delivery: Delivery
    ledger: ReviewLedger
    model: str
    report: Listener

    async def run(self) -> None:
        """Search the items that have not been searched yet, and record what is found.

        Raises:
            HydraError: The classifier for hate speech is needed, but unavailable.
        """
        await self.find_personal_data()
        if not self.delivery.has_texts:
            return
        if self.model != NO_MODEL and (pending := await self._pending(ScreeningKind.MODERATION)):
            self._show_progress(ScreeningKind.MODERATION, len(pending))
            # A command and the wallet's node see the same submissions. Only one of them should load the model.
            lock_file = self.ledger.path.with_suffix(f".{self.delivery.campaign}.lock")
            async with AsyncFileLock(lock_file, run_in_executor=False):
                await self._screen(ScreeningKind.MODERATION, self._load_moderator)
        skipped = await self._pending(ScreeningKind.MODERATION)
        if skipped:
            count = pluralize(len(skipped), "item")
            text = f"WARNING: {count} not checked for hate speech, because the setting moderation is {NO_MODEL}"
            self.report(Notice(text, job=self.delivery.campaign))
        else:
            self.report(Note(LIMITS))

    async def find_personal_data(self) -> None:
        """Search the items that have not been searched yet for personal data alone, which needs no model."""
        await self._screen(ScreeningKind.PERSONAL_DATA, lambda: _find_personal_data)

    async def _screen(self, screen: ScreeningKind, load: Callable[[], Check]) -> None:
        pending = await self._pending(screen)
        if not pending:
            return
        left = len(pending)
        self._show_progress(screen, left)
        check = await asyncio.to_thread(load)
        size = _ITEMS_AT_ONCE[screen]
        for (submission, payload), rows in groupby(pending, itemgetter("submission", "payload")):
            items = await asyncio.to_thread(self.delivery.read, payload)
            indices = [row["item"] for row in rows]
            for start in range(0, len(indices), size):
                self._show_progress(screen, left)
                batch = {index: items[index] for index in indices[start : start + size]}
                await asyncio.to_thread(self._record, screen, check, submission, batch)
                left -= len(batch)

    def _record(self, screen: ScreeningKind, check: Check, submission: int, batch: dict[int, Item]) -> None:
        texts = ["\n\n".join(self.delivery.texts(item)) for item in batch.values()]
        rows = [(",".join(sorted(flags)), submission, index) for index, flags in zip(batch, check(texts), strict=True)]
        self.ledger.write(f"UPDATE items SET {screen} = ? WHERE submission = ? AND item = ?", rows)

    def _load_moderator(self) -> Check:
        with extras.explain_missing_imports():
            from hydra_node.collection.review import moderation  # imports torch

        def show_progress(text: str) -> None:
            self.report(Busy(text))

        try:
            return moderation.Moderator.load(self.model or moderation.MODEL, show_progress).flag
        except UnsupportedModelError as error:
            what = f"the texts of campaign {self.delivery.campaign} are stored, but not checked for hate speech"
            raise HydraError(f"{what}: {error.what}", remedy=_WAYS_ON) from error

    async def _pending(self, screen: ScreeningKind) -> list[sqlite3.Row]:
        return await asyncio.to_thread(unscreened, self.delivery, self.ledger, screen)

    def _show_progress(self, screen: ScreeningKind, left: int) -> None:
        self.report(Busy(f"checking for {_SOUGHT[screen]}: {pluralize(left, 'item')} left"))


def _find_personal_data(texts: Sequence[str]) -> list[frozenset[personal_data.PersonalData]]:
    return [personal_data.find(text) for text in texts]

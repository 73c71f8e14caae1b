"""Run the advisory checks on a campaign's accepted items. Each item is read once, and an interrupted run resumes."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

import filelock

from hydra_node.datasets.items import Item
from hydra_node.datasets.readers import personal_data
from hydra_node.errors import HydraError, UnsupportedModelError
from hydra_node.events import Busy, Listener, Note, Notice
from hydra_node.roles.sponsor.campaigns.review.delivery import Delivery
from hydra_node.roles.sponsor.campaigns.review.ledger import ItemPosition, ReviewStore, Screen
from hydra_node.system import extras
from hydra_node.system.terminal import pluralize

NO_MODEL = "none"
LIMITS = "the check for hate speech and threats reads English only, and misses much even there"
_ITEMS_AT_ONCE = {Screen.MODERATION: 128, Screen.PERSONAL_DATA: 4096}  # seconds of work, which an interruption loses
_SOUGHT = {Screen.MODERATION: "hate speech", Screen.PERSONAL_DATA: "personal data"}
_PROGRESS_SECONDS = 1.0
_WAYS_ON = (
    "retry when online; or name a folder with a copy of unitary/toxic-bert: hydra-node config set moderation FOLDER; "
    f"or go on without the check: hydra-node config set moderation {NO_MODEL}"
)

Check = Callable[[Sequence[str]], Sequence[Iterable[str]]]
"""Returns the flags of each text."""


def unscreened(delivery: Delivery, ledger: ReviewStore, screen: Screen) -> list[ItemPosition]:
    """Return the accepted items that a screen applies to and has not read."""
    has_names = any(column.kind == "category" and column.role != "label" for column in delivery.columns)
    applies = delivery.has_texts or (has_names and screen is Screen.PERSONAL_DATA)
    if not applies:
        return []
    accepted = {
        ItemPosition(submission, index) for submission, entry in delivery.entries.items() for index in entry.accepted
    }
    return sorted(accepted - ledger.screened(delivery.campaign, screen))


@dataclass(frozen=True)
class Screening:
    """The checks of one delivery. `model` is the moderation model: "" for the default, a folder, or NO_MODEL."""

    delivery: Delivery
    ledger: ReviewStore
    model: str
    report: Listener

    async def run(self) -> None:
        """Flag the items that have not been read yet. Raises HydraError if that needs a model that is unavailable."""
        await self._screen(Screen.PERSONAL_DATA, lambda: _find_personal_data)
        if not self.delivery.has_texts:
            return
        if self.model != NO_MODEL:
            async with self._only_moderator():
                await self._screen(Screen.MODERATION, self._load_moderator)
        skipped = await self._pending(Screen.MODERATION)
        if skipped:
            count = pluralize(len(skipped), "item")
            text = f"WARNING: {count} not checked for hate speech, because the setting moderation is {NO_MODEL}"
            self.report(Notice(text, job=self.delivery.campaign))
        else:
            self.report(Note(LIMITS))

    async def _screen(self, screen: Screen, load: Callable[[], Check]) -> None:
        pending = await self._pending(screen)
        if not pending:
            return
        left = len(pending)
        self._show_progress(screen, left)
        check = await asyncio.to_thread(load)
        by_submission = defaultdict(list)
        for place in pending:
            by_submission[place.submission].append(place)
        size = _ITEMS_AT_ONCE[screen]
        for submission, places in by_submission.items():
            items = await asyncio.to_thread(self.delivery.read, submission)
            for start in range(0, len(places), size):
                self._show_progress(screen, left)
                batch = {place: items[place.item] for place in places[start : start + size]}
                await asyncio.to_thread(self._record, screen, check, batch)
                left -= len(batch)

    def _record(self, screen: Screen, check: Check, batch: dict[ItemPosition, Item]) -> None:
        texts = ["\n\n".join(self.delivery.texts(item)) for item in batch.values()]
        self.ledger.add_findings(self.delivery.campaign, screen, dict(zip(batch, check(texts), strict=True)))

    def _load_moderator(self) -> Check:
        with extras.explained():
            from hydra_node.roles.sponsor.campaigns.review import moderation  # imports torch

        def show_progress(text: str) -> None:
            self.report(Busy(text))

        try:
            return moderation.Moderator.load(self.model or moderation.MODEL, show_progress).flag
        except UnsupportedModelError as error:
            what = f"the texts of campaign {self.delivery.campaign} are stored, but not checked for hate speech"
            raise HydraError(f"{what}: {error.what}", remedy=_WAYS_ON) from error

    @asynccontextmanager
    async def _only_moderator(self) -> AsyncIterator[None]:
        """A command and the wallet's node see a campaign end together. One runs the model, and the other watches."""
        lock = filelock.FileLock(self.ledger.path.with_suffix(f".{self.delivery.campaign}.lock"))
        while not lock.is_locked:
            try:
                lock.acquire(blocking=False)
            except filelock.Timeout:
                self._show_progress(Screen.MODERATION, len(await self._pending(Screen.MODERATION)))
                await asyncio.sleep(_PROGRESS_SECONDS)
        try:
            yield
        finally:
            lock.release()

    async def _pending(self, screen: Screen) -> list[ItemPosition]:
        return await asyncio.to_thread(unscreened, self.delivery, self.ledger, screen)

    def _show_progress(self, screen: Screen, left: int) -> None:
        self.report(Busy(f"checking for {_SOUGHT[screen]}: {pluralize(left, 'item')} left"))


def _find_personal_data(texts: Sequence[str]) -> list[frozenset[personal_data.PersonalData]]:
    return [personal_data.find(text) for text in texts]

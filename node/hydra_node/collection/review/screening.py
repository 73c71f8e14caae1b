"""Search a campaign's accepted items for personal data and hate speech, and record the findings for the sponsor.

The findings affect no pay. Each item is read once, and an interrupted run resumes. `collection.status` itself searches
for personal data wherever the record has no finding, so recording that one only saves time.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import batched
from typing import Literal, NamedTuple

from filelock import AsyncFileLock

from hydra_node.collection.entries import Screened, StoredRow
from hydra_node.collection.index import ItemIndex, Tally
from hydra_node.collection.status import written_text
from hydra_node.datasets.readers import personal_data
from hydra_node.errors import HydraError, UnsupportedModelError
from hydra_node.events import Busy, Listener, Note, Notice
from hydra_node.system import extras
from hydra_node.system.terminal import pluralize

_Kind = Literal["personal_data", "moderation"]
NO_MODEL = "none"
LIMITS = "the check for hate speech and threats reads English only, and misses much even there"
# A batch is seconds of work, which an interruption loses.
_ITEMS_AT_ONCE = {"moderation": 128, "personal_data": 4096}
_SOUGHT = {"moderation": "hate speech", "personal_data": "personal data"}
_LOCK_FILE = "moderation.lock"
_WAYS_ON = (
    "retry when online; or name a folder with a copy of unitary/toxic-bert: hydra-node config set moderation FOLDER; "
    f"or go on without the check: hydra-node config set moderation {NO_MODEL}"
)

Check = Callable[[Sequence[str]], Sequence[Iterable[str]]]
"""A function that searches texts, and returns for each text the kinds of problem found in it, such as "threat"."""


class _Unscreened(NamedTuple):
    upload: int
    place: int
    row: StoredRow


def count_unmoderated(index: ItemIndex) -> int:
    """Return how many of a collection's accepted items have a text that has not been searched for hate speech."""
    return index.tally(Tally.UNMODERATED).total() if index.collection.terms.has_texts else 0


@dataclass(frozen=True)
class Screening:
    """Searches the texts that a collection has received for personal data and hate speech, and records the findings.

    Attributes:
        index: The collection's items.
        model: The classifier for hate speech: "" for the default, a folder, or "none" to skip that search.
        report: Receives the progress and warnings.
    """

    index: ItemIndex
    model: str
    report: Listener

    async def run(self) -> None:
        """Search the items that have not been searched yet, and record what is found.

        Raises:
            HydraError: The classifier for hate speech is needed, but unavailable.
        """
        collection = self.index.collection
        columns = collection.terms.contributed_columns
        if collection.terms.has_texts or any(each.kind == "category" and each.role != "label" for each in columns):
            await self._screen("personal_data", lambda: _find_personal_data)
        if not collection.terms.has_texts:
            return
        if self.model != NO_MODEL and (left := await asyncio.to_thread(count_unmoderated, self.index)):
            self._show_progress("moderation", left)
            # A command and the wallet's node see the same submissions. Only one of them should load the model.
            async with AsyncFileLock(collection.path / _LOCK_FILE, run_in_executor=False):
                await self._screen("moderation", self._load_moderator)
        skipped = await asyncio.to_thread(count_unmoderated, self.index) if self.model == NO_MODEL else 0
        if skipped:
            count = pluralize(skipped, "item")
            text = f"WARNING: {count} not checked for hate speech, because the setting moderation is {NO_MODEL}"
            self.report(Notice(text, job=collection.number))
        else:
            self.report(Note(LIMITS))

    async def _screen(self, kind: _Kind, load: Callable[[], Check]) -> None:
        pending = await asyncio.to_thread(self._pending, kind)
        if not pending:
            return
        left = len(pending)
        self._show_progress(kind, left)
        check = await asyncio.to_thread(load)
        for batch in batched(pending, _ITEMS_AT_ONCE[kind], strict=False):
            self._show_progress(kind, left)
            await asyncio.to_thread(self._record, kind, check, batch)
            left -= len(batch)

    def _pending(self, kind: _Kind) -> list[_Unscreened]:
        return [
            _Unscreened(each.upload.number, place, each.upload.rows[place])
            for each in self.index.listed()
            for place, item in enumerate(each.items)
            if getattr(item.findings, kind) is None and item.is_accepted
        ]

    def _record(self, kind: _Kind, check: Check, batch: Sequence[_Unscreened]) -> None:
        collection = self.index.collection
        terms, found = collection.terms, dict[int, dict[int, str]]()
        for item, flags in zip(batch, check([written_text(terms, each.row) for each in batch]), strict=True):
            found.setdefault(item.upload, {})[item.place] = ",".join(sorted(flags))
        collection.record(lambda _: [Screened(upload=number, kind=kind, flags=each) for number, each in found.items()])

    def _load_moderator(self) -> Check:
        with extras.explain_missing_imports():
            from hydra_node.collection.review import moderation  # imports torch

        def show_progress(text: str) -> None:
            self.report(Busy(text))

        try:
            return moderation.Moderator.load(self.model or moderation.MODEL, show_progress).flag
        except UnsupportedModelError as error:
            what = f"the texts of campaign {self.index.collection.number} are stored, but not checked for hate speech"
            raise HydraError(f"{what}: {error.what}", remedy=_WAYS_ON) from error

    def _show_progress(self, kind: _Kind, left: int) -> None:
        self.report(Busy(f"checking for {_SOUGHT[kind]}: {pluralize(left, 'item')} left"))


def _find_personal_data(texts: Sequence[str]) -> list[frozenset[personal_data.PersonalData]]:
    return [personal_data.find(text) for text in texts]

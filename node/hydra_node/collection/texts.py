"""What a collection's entries add up to for its *parts*: the recordings that came without a text that can be trusted.

A part is a stretch of the organizer's archive, or somebody's answer to a picture or a question. A sentence that was
read aloud becomes one when a listener corrects it. Drafts and texts name a part by its *clip*, the path of its file.
That path follows from the sound, so it stays the same when a withdrawal or a restore moves the item to another upload.

One person's text counts until another person writes a different one, and then none does until the organizer decides.
A text with personal data also waits for the organizer. This module reads and writes nothing.
"""

import re
import unicodedata
from collections import Counter
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from enum import StrEnum, auto
from typing import Self

from msgspec import Struct
from msgspec.structs import replace

from hydra_node.collection.entries import Archived, ArchiveRemoved, AuthorsIgnored, Drafted, TextEntry, Written
from hydra_node.datasets.annotations import marks
from hydra_node.datasets.readers import personal_data

ORGANIZER = ""
"""The author of the organizer's own texts."""
AGREEING_AUTHORS = 2
"""After so many people have given a part the same text, nobody else hears the part."""
MAX_TEXT_BYTES = 2000
_LETTER_LIKE = "'’-"  # such as the glottal stop of many languages
# No XML file can hold the controls, and the others would reorder the page around the text.
_UNSAFE = re.compile("[\x00-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff\ufeff\ufffe\uffff]")


class TextState(StrEnum):
    """How far the transcript of a recording is. Only `WRITTEN` and `ACCEPTED` ones are trained on."""

    WAITING = auto()  # perhaps with a draft
    WRITTEN = auto()
    ACCEPTED = auto()  # a person has heard it, and left a draft's words as they were
    DISPUTED = auto()
    WITHHELD = auto()  # it has personal data, such as a phone number
    UNUSABLE = auto()  # it has no words that can be written down


class Transcript(Struct, frozen=True):
    """All that models and people have written about one clip, and what follows from it.

    Attributes:
        drafts: The models' drafts, oldest first.
        writings: Each person's latest entry, without those of the people who are ignored.
        text: The text that counts, or "" if there is none.
        is_settled: Whether the organizer has decided.
        personal_data: The kinds of personal data for which people's text is withheld.
    """

    drafts: tuple[Drafted, ...] = ()
    writings: tuple[Written, ...] = ()
    state: TextState = TextState.WAITING
    text: str = ""
    is_settled: bool = False
    personal_data: tuple[str, ...] = ()

    @classmethod
    def of(cls, entries: tuple[Drafted | Written, ...], ignored: Container[str]) -> Self:
        """Add up the `entries` about one clip, in their order, apart from those of the `ignored` accounts."""
        drafts = tuple(each for each in entries if isinstance(each, Drafted))
        latest = {each.author: each for each in entries if isinstance(each, Written) and each.author not in ignored}
        given = {author: each.text for author, each in latest.items() if each.text is not None}
        texts = {given[ORGANIZER]} if ORGANIZER in given else set(given.values())
        text = next(iter(texts)) if len(texts) == 1 else ""
        if text and ORGANIZER not in given and (found := _find_personal_data(text)):
            return cls(drafts, tuple(latest.values()), TextState.WITHHELD, personal_data=tuple(sorted(map(str, found))))
        if len(texts) != 1:
            state = TextState.DISPUTED if texts else TextState.WAITING
        elif not text:
            state = TextState.UNUSABLE
        else:
            state = (
                TextState.ACCEPTED if any(_words(each.text) == _words(text) for each in drafts) else TextState.WRITTEN
            )
        return cls(drafts, tuple(latest.values()), state, text, ORGANIZER in given)

    @property
    def spoken(self) -> str:
        """The text that counts, without marks such as [laughs], or "" if there is none to train on."""
        return marks.remove(self.text)

    @property
    def draft(self) -> str:
        """The latest draft, or ""."""
        return self.drafts[-1].text if self.drafts else ""

    @property
    def confidence(self) -> float | None:
        """How sure the model was of the latest draft, from 0 to 1, or None if that is unknown."""
        return self.drafts[-1].confidence if self.drafts else None

    @property
    def is_open(self) -> bool:
        """Whether it would be of use if another person heard the clip."""
        return sum(each.text is not None for each in self.writings) < AGREEING_AUTHORS and not self.is_settled

    def needs(self, account: str) -> bool:
        """Return whether it would be of use if the person with this account heard the clip."""
        return self.is_open and all(each.author != account for each in self.writings)


_UNTOUCHED = Transcript()


@dataclass
class TextBook:
    """A collection's archive, drafts and texts, as of the entries that `apply` has been given.

    Other threads add to the dictionaries, so iterate over copies of them.

    Attributes:
        recordings: The organizer's recordings by their key, each with all of its parts.
        removed_at: The Unix time at which each other one was removed, by its key.
        unerased: The entries of removed recordings that the record still has.
        entries: The drafts and texts of each clip.
        by_author: Each person's latest entry about each clip, by account and clip.
        ignored: The accounts whose texts do not count.
        places: Where each clip of the archive lies: its recording's place in their order, that one's key, and the
            part's index.
        changes: The clips whose part or transcript has changed, in the order of the changes.
    """

    recordings: dict[int, Archived] = field(default_factory=dict)
    removed_at: dict[int, int] = field(default_factory=dict)
    unerased: list[Archived] = field(default_factory=list)
    entries: dict[str, tuple[Drafted | Written, ...]] = field(default_factory=dict)
    by_author: dict[str, dict[str, Written]] = field(default_factory=dict)
    ignored: frozenset[str] = frozenset()
    places: dict[str, tuple[int, int, int]] = field(default_factory=dict)
    changes: list[str] = field(default_factory=list)
    _counts: Counter[str] = field(default_factory=Counter)
    _transcripts: dict[str, Transcript] = field(default_factory=dict)

    def apply(self, entry: TextEntry) -> None:
        """Take the next entry of the record into account."""
        match entry:
            case Archived() if entry.key in self.removed_at:
                self.unerased.append(entry)
            case Archived():
                earlier = self.recordings.get(entry.key)
                self.recordings[entry.key] = _continued(earlier, entry) if earlier else entry
                self._place(entry.key, first=len(earlier.parts) if earlier else 0)
            case ArchiveRemoved():
                self.removed_at[entry.key] = entry.time
                if removed := self.recordings.pop(entry.key, None):
                    self.unerased.append(removed)
                    self.places = {}
                    for key in self.recordings:
                        self._place(key, first=0)
                    self.changes += [part.clip for part in removed.parts]
            case AuthorsIgnored():
                changed, self.ignored = self.ignored.symmetric_difference(entry.accounts), frozenset(entry.accounts)
                for clip in {clip for account in changed for clip in self.by_author.get(account, ())}:
                    self._add_up(clip)
            case _:
                self.entries[entry.clip] = (*self.entries.get(entry.clip, ()), entry)
                if isinstance(entry, Written):
                    own = self.by_author.setdefault(entry.author, {})
                    self._counts[entry.author] += _is_answer(entry) - _is_answer(own.get(entry.clip))
                    own[entry.clip] = entry
                self._add_up(entry.clip)

    def forget(self, clips: Iterable[str]) -> None:
        """Drop the drafts and texts of some clips, which the record no longer has."""
        for clip in clips:
            for author in {each.author for each in self.entries.pop(clip, ()) if isinstance(each, Written)}:
                self._counts[author] -= _is_answer(self.by_author[author].pop(clip))
            self._transcripts.pop(clip, None)
            self.changes.append(clip)

    def of(self, clip: str) -> Transcript:
        """Return the transcript of the file `clip`, which is empty if nothing has been written about it."""
        return self._transcripts.get(clip, _UNTOUCHED)

    def archive_clips(self) -> list[str]:
        """Return the files of the parts of all recordings, in their order."""
        return [part.clip for each in list(self.recordings.values()) for part in each.parts]

    def count_by(self, account: str) -> int:
        """Return for how many parts a person has written or accepted a text, or found that there is none."""
        return self._counts[account]

    def _add_up(self, clip: str) -> None:
        self._transcripts[clip] = Transcript.of(self.entries[clip], self.ignored)
        self.changes.append(clip)

    def _place(self, key: int, first: int) -> None:
        """Note the places of a recording's parts, from the index `first`. Of equal sounds, the first one counts."""
        order = list(self.recordings).index(key)
        for index, part in enumerate(self.recordings[key].parts[first:], first):
            self.places.setdefault(part.clip, (order, key, index))
            self.changes.append(part.clip)


def _find_personal_data(text: str) -> set[personal_data.PersonalData]:
    """Search a text also as a dataset has it, where no mark such as [pause] divides a number."""
    return {kind for each in {text, marks.remove(text)} for kind in personal_data.find(each)}


def _is_answer(entry: Written | None) -> bool:
    return entry is not None and entry.text is not None


def _continued(earlier: Archived, entry: Archived) -> Archived:
    """Return a recording with the parts of a further entry, and with the latest version of its ELAN file."""
    kept = list(earlier.parts)
    for index, (tier, annotation) in entry.moved.items():
        if 0 <= index < len(kept):  # a damaged record may lack an entry
            kept[index] = replace(kept[index], tier=tier, annotation=annotation)
    return replace(entry, parts=(*kept, *entry.parts), document=entry.document or earlier.document, moved={})


def clean_text(typed: str) -> str:
    """Return a text on one line, in the form NFC and without controls, so that equal spellings are equal."""
    return unicodedata.normalize("NFC", " ".join(_UNSAFE.sub(" ", typed).split()))


def _words(text: str) -> list[str]:
    """Return a text's words without case, punctuation and marks, none of which makes a draft a person's text."""
    spoken = marks.blank(text).casefold()
    letters = (each for each in spoken if unicodedata.category(each)[0] != "P" or each in _LETTER_LIKE)
    return [word for word in "".join(letters).split() if any(map(str.isalnum, word))]

"""`PartIndex`: a collection's parts by the state of their texts, with the sums that pages show."""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from typing import NamedTuple

from hydra_node.collection.folder import Collection
from hydra_node.collection.following import RecordFollower
from hydra_node.collection.parts import Part, PartPlace, find_part
from hydra_node.collection.ranking import Ranking
from hydra_node.collection.texts import TextState, Transcript

_MANY_SKIPS = 3  # after which a part comes last, since the least certain ones are often unintelligible
_Rank = tuple[bool, float | str, PartPlace, str]


class PartCounts(NamedTuple):
    """How far a collection's parts are.

    Attributes:
        states: The number of parts in each state.
        drafted: How many of those that wait have a draft.
        recordings: The same as `states` for each of the organizer's recordings, by its name, in their order.
        disputes: In how many parts each person's text differs from another's, by account.
    """

    states: Counter[TextState]
    drafted: int
    recordings: dict[str, Counter[TextState]]
    disputes: Counter[str]


@lru_cache(maxsize=64)
def part_index_of(collection: Collection) -> PartIndex:
    """Return the index of a collection's parts that this process shares."""
    return PartIndex(collection)


class PartIndex(RecordFollower):
    """What `parts.list_parts` returns for a collection. Every method goes by the record on disk, and blocks."""

    def counts(self) -> PartCounts:
        """Return the sums of all parts."""
        with self._current():
            names = (each.name for each in list(self._state.texts.recordings.values()))
            recordings = {name: counts for name in names if (counts := self._by_recording[name])}
            return PartCounts(+self._states, self._drafted, recordings, +self._disputes)

    def page(
        self, state: TextState, start: int, count: int, is_wanted: Callable[[Part], bool] | None = None
    ) -> tuple[list[Part], int, int]:
        """Return the page of `count` parts in a `state` that begins at `start`, or the last page if there are fewer.

        Returns:
            The parts in their order, the index of the first, and the number of all that are wanted.
        """
        with self._current():
            keys = self._by_state[state].keys()
            if is_wanted:
                keys = [each for each in keys if is_wanted(self._parts[each[1]][1])]
            start = min(start, max(0, len(keys) - 1) // count * count)
            return [self._parts[clip][1] for _, clip in keys[start : start + count]], start, len(keys)

    def next_to_write(self, is_wanted: Callable[[Part], bool], *, is_second: bool) -> Part | None:
        """Return the wanted part that needs a person most. With `is_second`, one that has a text comes first."""
        with self._current():
            found = []
            for is_answered, queue in self._queues.items():
                first = next((key for key in queue.keys() if is_wanted(self._parts[key[-1]][1])), None)  # noqa: SIM118
                found += [(first[0], is_answered != is_second, first[-1])] if first else []
            return self._parts[min(found)[-1]][1] if found else None

    def digest(self) -> int:
        """Return a number that changes whenever any part gets another text."""
        with self._current():
            return self._digest

    def _reset(self) -> None:
        self._parts: dict[str, tuple[PartPlace, Part]] = {}
        self._clips: dict[int, list[str]] = {}  # of each upload, which a withdrawal makes the collection forget
        self._states, self._disputes = Counter[TextState](), Counter[str]()
        self._by_recording = defaultdict[str, Counter[TextState]](Counter)
        self._drafted = self._digest = 0
        self._by_state = {state: Ranking(partial(self._state_keys, state)) for state in TextState}
        self._queues = {is_answered: Ranking(partial(self._queue_keys, is_answered)) for is_answered in (False, True)}

    def _follow(self, uploads: Sequence[int], clips: Sequence[str]) -> None:
        changed = set(clips)
        for number in uploads:
            changed.update(self._clips.get(number, ()))
            self._clips[number] = self._state.clips_of(self._state.uploads[number])
            changed.update(self._clips[number])
        for clip in changed:
            if before := self._parts.pop(clip, None):
                self._count(before[1], -1)
            if after := find_part(self._state, clip):
                self._parts[clip] = after
                self._count(after[1], 1)
        for ranking in self._by_state.values():
            ranking.touch(changed)
        for queue in self._queues.values():
            queue.touch(changed)

    def _count(self, part: Part, sign: int) -> None:
        transcript = part.transcript
        self._states[transcript.state] += sign
        # A new counter, so that `counts` can hand out those of all recordings without copying them.
        self._by_recording[part.recording] = self._by_recording[part.recording] + Counter({transcript.state: sign})
        self._drafted += sign * (transcript.state is TextState.WAITING and bool(transcript.drafts))
        if transcript.state is TextState.DISPUTED:
            for writing in (each for each in transcript.writings if each.text is not None):
                self._disputes[writing.author] += sign
        if transcript.text:
            self._digest ^= int.from_bytes(hashlib.sha256(f"{part.clip} {transcript.text}".encode()).digest())

    def _state_keys(self, state: TextState, clip: str) -> Iterator[tuple[PartPlace, str]]:
        if (found := self._parts.get(clip)) and found[1].transcript.state is state:
            yield found[0], clip

    def _queue_keys(self, is_answered: bool, clip: str) -> Iterator[_Rank]:
        place, part = self._parts.get(clip, (None, None))
        if place and part and not part.sentence and part.transcript.is_open:
            transcript = part.transcript
            if is_answered == (transcript.state is not TextState.WAITING):
                is_hopeless = sum(each.text is None for each in transcript.writings) >= _MANY_SKIPS
                # A clip's name is a hash, so the parts that are heard twice are a random sample.
                yield is_hopeless, clip if is_answered else _certainty(transcript), place, clip


def _certainty(transcript: Transcript) -> float:
    # Parts without a draft come after those with one, which a model may be about to give them.
    return transcript.confidence if transcript.confidence is not None else 2.0 if transcript.draft else 3.0

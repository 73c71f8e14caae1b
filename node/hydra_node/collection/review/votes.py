"""Assign a campaign's recordings (clips) to the people who check them by listening, and record their votes.

Such a *listener* uses the host's web page, and has at most one clip at a time. The page names the clip by its file,
because its submission's ID would reveal on chain who recorded it. Each person votes once on a clip.

Listeners first get the clips that automatic checks suspect of being faulty. The other clips follow in a random order
that is the same for all listeners. Those that receive enough votes are therefore a random sample, however much or
little people listen.
"""

import threading
import time
from collections import Counter
from typing import NamedTuple

from hydra_node.collection.entries import ClipVote, VoteCast
from hydra_node.collection.index import IndexedItem, ItemIndex
from hydra_node.collection.state import CollectionState, Upload
from hydra_node.collection.status import AGREEING_VOTES, ItemVerdict, statuses
from hydra_node.errors import HydraError

RANDOM_EVERY = 4
"""One in this many of the recordings that a person is given to check is chosen at random, instead of by suspicion.

A random sample of the campaign's recordings is thus checked even while suspicious ones are still waiting.
"""
RESERVED_SECONDS = 300
"""The seconds for which a recording that was given to a person to check counts as having that person's vote.

During that time, the recording is not given to more people than are needed to decide about it.
"""
MAX_DAILY_CLIPS = 2000
"""The most recordings of one campaign that a person is given to check in 24 hours: about four hours of listening.

Without a limit, a script could download or vote down all of a campaign's recordings within an hour.
"""
MAX_DAILY_SKIPS = 200
"""The most recordings of one campaign that a person who checks them may skip, without voting, in 24 hours.

It is lower than `MAX_DAILY_CLIPS`, because the sponsor sees a person's votes, but would not notice skips.
"""
DAY_SECONDS = 86_400


class HeldClip(NamedTuple):
    """The file of the `clip` that a person has been given, at the Unix time `since`."""

    clip: str
    since: float


class ListeningQueue:
    """Knows which recording each listener has been given. A restart forgets that, and loses no vote."""

    def __init__(self) -> None:
        self._held: dict[int, dict[str, HeldClip]] = {}  # by the collection's number, and by account
        self._last: dict[tuple[int, str], str] = {}  # the clip that each listener was given last, by the same
        self._lock = threading.Lock()

    def assign(self, index: ItemIndex, account: str) -> HeldClip | None:
        """Give a listener another person's recording to check, or return None if none needs this listener's vote.

        A listener who has not yet voted on the last recording gets that one again. Blocking.

        Raises:
            HydraError: The listener has heard or skipped too many clips within a day.
        """
        now, state = time.time(), index.collection.state
        with self._lock:
            held = self._held.setdefault(index.collection.number, {})
            if (last := held.get(account)) and awaits_vote(state, last.clip, account):
                return last
            held.pop(account, None)
            own = index.votes_of(account)
            require_rested([each.verdict == ItemVerdict.SKIP for each in own if each.time > now - DAY_SECONDS])
            recent = (each for each in held.items() if each[1].since > now - RESERVED_SECONDS)
            reserved = Counter(each.clip for holder, each in recent if awaits_vote(state, each.clip, holder))

            def is_wanted(item: IndexedItem) -> bool:
                clip, found = _clip_of(state, item), item.status
                has_room = max(found.votes_for, found.votes_against) + reserved[clip] < AGREEING_VOTES
                return has_room and awaits_vote(state, clip, account)

            item = index.next_to_hear(is_wanted, is_random=(len(own) + 1) % RANDOM_EVERY == 0)
            if item:
                held[account] = HeldClip(_clip_of(state, item), now)
                self._last[index.collection.number, account] = held[account].clip
            return held.get(account)

    def is_last(self, index: ItemIndex, account: str, clip: str) -> bool:
        """Return whether a listener has voted on a recording, and has been given no other since. Blocking."""
        vote = vote_on(index.collection.state, clip, account)
        is_newest = vote is not None and vote.time == max(each.time for each in [vote, *index.votes_of(account)])
        return is_newest and self._last.get((index.collection.number, account), clip) == clip


def require_rested(skipped: list[bool]) -> None:
    """Raise HydraError if a person has reached a daily limit, given which of the last day's clips were skipped."""
    if len(skipped) >= MAX_DAILY_CLIPS or sum(skipped) >= MAX_DAILY_SKIPS:
        raise HydraError("you have checked or skipped enough recordings for one day", remedy="continue tomorrow")


def awaits_vote(state: CollectionState, clip: str, account: str) -> bool:
    """Return whether a collection has a recording, and the person with this account has neither made nor heard it."""
    found = state.items_with(clip)
    is_own = any(upload.received.contributor == account for upload, _ in found)
    return bool(found) and not is_own and vote_on(state, clip, account) is None


def vote_on(state: CollectionState, clip: str, account: str) -> ClipVote | None:
    """Return a person's vote on the recording in the file `clip`, which may be a skip, or None if there is none."""
    cast = ((place, vote) for upload, place in state.items_with(clip) for vote in _votes(upload))
    return next((vote for place, vote in cast if (vote.item, vote.listener) == (place, account)), None)


def cast_vote(index: ItemIndex, account: str, clip: str, verdict: ItemVerdict) -> None:
    """Record a person's `verdict` on the recording in the file `clip`. Blocking.

    If other votes or the sponsor have decided about the recording meanwhile, the vote is stored as a skip.

    Raises:
        HydraError: The person has voted on the recording before, or it is withdrawn.
    """

    def entries(state: CollectionState) -> list[VoteCast]:
        if not awaits_vote(state, clip, account):
            raise not_waiting()
        found = state.items_with(clip)
        undecided = [
            (upload, place) for upload, place in found if statuses(state, upload, index.ended)[place].needs_votes
        ]
        upload, place = (undecided or found)[0]
        vote = ClipVote(place, account, (verdict if undecided else ItemVerdict.SKIP).value, int(time.time()))
        return [VoteCast(upload=upload.number, vote=vote)]

    index.collection.record(entries)


def not_waiting() -> HydraError:
    """Return the error for an answer to a recording that the person has not been given, or has answered."""
    return HydraError("this recording is not waiting for your answer", remedy="ask for the next one")


def _votes(upload: Upload) -> tuple[ClipVote, ...]:
    return upload.voted.votes if upload.voted else ()


def _clip_of(state: CollectionState, item: IndexedItem) -> str:
    assert state.terms is not None and state.terms.recording_column is not None and item.status.row is not None
    return str(item.status.row[state.terms.recording_column.name])

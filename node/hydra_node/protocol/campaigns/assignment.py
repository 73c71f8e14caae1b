"""Which prompts a contributor should answer next.

Nobody hands out or reserves prompts. Each gateway and each contributor's computer counts the revealed answers itself,
and calls `most_needed`. The result is advice: an answer to any posted prompt is paid alike.
"""

import hashlib
import logging
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from hydra_node.chain.bindings.events import Committed, Invited, Revealed, Revoked
from hydra_node.chain.events.index import Fold
from hydra_node.chain.events.store import EventStore
from hydra_node.datasets import items
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.ipfs.errors import InvalidCidError, MalformedNodeError, StorageError, TooLargeError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.campaigns.capacity import payload_limit
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT
from hydra_node.protocol.campaigns.invitations import invitations_used
from hydra_node.protocol.campaigns.prompts import Prompts

_GOLDEN_RATIO = (1 + math.sqrt(5)) / 2  # its multiples spread evenly over a circle, however many there are
_DOWNLOADS = 4  # at once

_log = logging.getLogger(__name__)


class Answers(NamedTuple):
    """The indices of the prompts that one submission answers."""

    contributor: str
    is_invited: bool
    prompts: frozenset[int]


def most_needed(total: int, answers: Iterable[Answers], contributor: str, start: float, count: int) -> list[int]:
    """Return the indices of up to `count` prompts that a contributor has not answered, the most needed first.

    Args:
        total: The number of prompts.
        answers: The submissions so far, as far as they can be read.
        contributor: The contributor's address.
        start: Where it begins among equally needed prompts, from 0 to 1. See `starting_point`.
        count: The most prompts to return.
    """
    own: set[int] = set()
    by_strangers: set[int] = set()
    by_invited: dict[str, set[int]] = defaultdict(set)
    for each in answers:
        if each.contributor.lower() == contributor.lower():
            own |= each.prompts
        elif each.is_invited:
            by_invited[each.contributor] |= each.prompts
        else:
            by_strangers |= each.prompts
    people = Counter(index for answered in by_invited.values() for index in answered)

    # Nothing is scored yet, and wallets are free. So all strangers together count for less than one invited person.
    tiers = defaultdict(list)
    for index in range(total):
        if index not in own:
            tiers[people[index], index in by_strangers].append(index)
    order: list[int] = []
    for _, tier in sorted(tiers.items()):
        first = int(start * len(tier))
        order += tier[first:] + tier[:first]
    return order[:count]


def starting_point(history: EventStore, campaign: int, contributor: str, link_key: str = "") -> float:
    """Return a number from 0 to 1 that keeps apart people who cannot see each other's answers.

    They may start at the same moment. Invitations are evenly spaced, and a stranger's
    point follows from its address. `link_key` is the address of the key in the contributor's link, if any.
    """
    ranks = history.fold(_RANKS, job_id=campaign)
    used = [each.invitation for each in history.find(Committed, job_id=campaign, contributor=contributor)]
    for key in (link_key, contributor, *used):
        if key in ranks:
            # Without the turn, people who are invited one at a time would all start near the end.
            return (ranks[key] / len(ranks) + len(ranks) * _GOLDEN_RATIO) % 1
    digest = hashlib.sha256(f"{campaign} {contributor.lower()}".encode()).digest()
    return int.from_bytes(digest[:4]) / 2**32


def _add_ranks(previous: dict[str, int], new: Sequence[Invited]) -> dict[str, int]:
    ranks = previous.copy()
    for event in new:
        ranks.setdefault(event.invitation, len(ranks))
    return ranks


_RANKS: Fold[dict[str, int]] = Fold((Invited,), {}, _add_ranks)


def standing_reveals(history: EventStore, campaign: int) -> list[Revealed]:
    """Return the revealed submissions that were not withdrawn, those of invited contributors first."""
    withdrawn = {each.submission_id for each in history.find(Revoked, job_id=campaign)}
    invited = invitations_used(history, campaign)
    reveals = [each for each in history.find(Revealed, job_id=campaign) if each.submission_id not in withdrawn]
    return sorted(reveals, key=lambda each: each.submission_id not in invited)


def download_answers(ipfs: IpfsClient, prompts: Prompts, reveal: Revealed) -> frozenset[int]:
    """Return the prompts that a submission answers. Blocking; raises HydraError."""
    packed = ipfs.cat(Cid.parse(reveal.cid), payload_limit(prompts.view, reveal.item_count), timeout=FETCH_TIMEOUT)
    found = items.unpack(packed, max_items=reveal.item_count)
    indices = (prompts.find(item) for item in found if prompts.view.is_well_formed(item))
    return frozenset(index for index in indices if index is not None)


class AnswerLog:
    """What the submissions of one campaign answer, as far as they have been read. Thread-safe.

    Attributes:
        attempted: The IDs of the submissions that were read, or found to be unavailable.
    """

    def __init__(self, history: EventStore, campaign: int) -> None:
        self.attempted: set[int] = set()
        self._history = history
        self._campaign = campaign
        self._answered: dict[int, frozenset[int]] = {}

    def read(self, download: Callable[[Revealed], frozenset[int]], contributor: str = "") -> int:
        """Call `download` for all unread submissions, or one contributor's, and return how many are unavailable."""

        def attempt(reveal: Revealed) -> None:
            try:
                self._answered[reveal.submission_id] = download(reveal)
            except (InvalidCidError, MalformedNodeError, MalformedSubmissionError, TooLargeError) as error:
                _log.info("submission %d answers no prompt: %s", reveal.submission_id, error)
                self._answered[reveal.submission_id] = frozenset()
            except StorageError as error:
                _log.info("submission %d is unavailable: %s", reveal.submission_id, error)
            self.attempted.add(reveal.submission_id)

        reveals = standing_reveals(self._history, self._campaign)
        if contributor:
            reveals = [each for each in reveals if each.contributor == contributor]
        unread = [each for each in reveals if each.submission_id not in self._answered]
        with ThreadPoolExecutor(_DOWNLOADS, thread_name_prefix="answers") as pool:
            list(pool.map(attempt, unread))
        return sum(each.submission_id not in self._answered for each in unread)

    def answers(self) -> list[Answers]:
        """Return the answers of the submissions that were read and still stand."""
        invited = invitations_used(self._history, self._campaign)
        return [
            Answers(each.contributor, each.submission_id in invited, self._answered[each.submission_id])
            for each in standing_reveals(self._history, self._campaign)
            if each.submission_id in self._answered
        ]

"""Choose the prompts, such as sentences to read aloud, that a contributor should answer next.

Nobody hands out or reserves prompts. The validators hold the submissions, so they count the answers, and tell anybody
who asks one byte for each prompt (protocol `counts/1/CAMPAIGN`). A gateway then calls `most_needed_prompts`, without
reading anybody's submission. The result is advice: an answer to any posted prompt is paid alike.

A speech recognizer must be tested on new voices that read new sentences. So every tenth invited person is a *test
speaker*, and gets the tenth of the sentences that is kept for testing, while the others get the rest. Both parts are
then read equally often, and `datasets.splitting` can use nearly every recording.
"""

import contextlib
import hashlib
import logging
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import NamedTuple, Self

from hydra_node.chain.bindings.events import Invited
from hydra_node.chain.events.index import Fold
from hydra_node.chain.events.store import EventStore
from hydra_node.datasets.splitting import DEFAULT_SHARE, MIN_SPEAKERS
from hydra_node.p2p.errors import PeerError
from hydra_node.p2p.host import Host
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.handler_threads import HandlerThreads
from hydra_node.p2p.transport.frames import Message
from hydra_node.protocol.campaigns.agreement import JUDGES_PER_PAIR
from hydra_node.protocol.campaigns.invitations import keys_used_by

_GOLDEN_RATIO = (1 + math.sqrt(5)) / 2  # its multiples spread evenly over a circle, however many there are
ANSWERED = 255
"""The special value in the result of `count_answers` for a prompt that the asking contributor has already answered."""
COUNT_OF_INVITED = 2
"""What the answer of one invited person adds to a prompt's count in `count_answers`."""
REQUEST_SECONDS = 5.0

_log = logging.getLogger(__name__)


class Answers(NamedTuple):
    """Which of a campaign's prompts one submission answers.

    Attributes:
        contributor: The address of the submission's contributor.
        is_invited: Whether the sponsor invited that contributor.
        prompts: The digests of the answered prompts.
    """

    contributor: str
    is_invited: bool
    prompts: frozenset[bytes]


def count_answers(posted: Sequence[bytes], answers: Iterable[Answers], contributor: str) -> bytes:
    """Count how often each prompt of a campaign has been answered, so that the least answered ones come first.

    Nothing is scored yet, and anybody can create wallets for free. So each invited person adds 2 to a prompt's count,
    and all uninvited contributors together add at most 1.

    Args:
        posted: The digests of the campaign's prompts.
        answers: The answers of every submission so far.
        contributor: The address of the contributor who asks.

    Returns:
        One byte for each prompt: its count, or `ANSWERED` if `contributor` has answered that prompt.
    """
    own: set[bytes] = set()
    by_strangers: set[bytes] = set()
    by_invited: dict[str, set[bytes]] = defaultdict(set)
    for each in answers:
        if each.contributor.lower() == contributor.lower():
            own |= each.prompts
        elif each.is_invited:
            by_invited[each.contributor] |= each.prompts
        else:
            by_strangers |= each.prompts
    people = Counter(prompt for answered in by_invited.values() for prompt in answered)

    def count(prompt: bytes) -> int:
        answers = COUNT_OF_INVITED * people[prompt] + (prompt in by_strangers)
        return ANSWERED if prompt in own else min(answers, ANSWERED - 1)

    return bytes(map(count, posted))


class PromptAssignment(NamedTuple):
    """Where in a campaign's prompts one contributor begins, so that people who work at once get different prompts.

    Attributes:
        start: Prompts with the fewest answers are offered first. Among those with equally many, the contributor begins
            at this fraction of the list, from 0 to 1.
        is_test_speaker: Whether the contributor is one of the few who read the sentences that are held out to test a
            speech model. None if the contributor gets test sentences and other sentences alike.
        team_start: Where the contributor begins in pairs of answers to judge. It is the same for a few people.
    """

    start: float
    is_test_speaker: bool | None = None
    team_start: float = 0.0

    @classmethod
    def of_invitation(cls, rank: int, invited: int) -> Self:
        """Return where an invited contributor begins in the prompts, and whether that person reads the test sentences.

        Args:
            rank: The position of the contributor's invitation among those of the campaign, from 0.
            invited: The number of the campaign's invitations so far.
        """
        # Without the rotation by the golden ratio, people who are invited one at a time would all start near the end.
        start = (rank / invited + invited * _GOLDEN_RATIO) % 1
        team_start = rank // JUDGES_PER_PAIR * _GOLDEN_RATIO % 1
        # A smaller group cannot spare a voice, and would leave the test sentences unread.
        if invited < MIN_SPEAKERS:
            return cls(start, team_start=team_start)
        return cls(start, rank % round(1 / DEFAULT_SHARE) == MIN_SPEAKERS - 1, team_start)


def most_needed_prompts(
    counts: bytes, place: PromptAssignment, count: int, passed: Collection[int] = (), test_indices: Collection[int] = ()
) -> list[int]:
    """Return the indices of the prompts that a contributor should answer next, those with the fewest answers first.

    Args:
        counts: The result of `count_answers` for the contributor.
        place: The result of `assignment_of` for the contributor.
        count: The maximum number of prompts to return.
        passed: The indices of further prompts to leave out, such as those that the contributor has skipped.
        test_indices: The indices of the sentences that are held out for testing. A test speaker gets these first, and
            an ordinary speaker gets them last.
    """
    tiers = defaultdict(list)
    for index, answers in enumerate(counts):
        if answers != ANSWERED and index not in passed:
            is_for_others = place.is_test_speaker not in (None, index in test_indices)
            tiers[is_for_others, answers].append(index)
    order: list[int] = []
    for _, tier in sorted(tiers.items()):
        first = int(place.start * len(tier))
        order += tier[first:] + tier[:first]
    return order[:count]


def next_pairs(
    counts: bytes, per_judge: int, place: PromptAssignment, count: int, passed: Collection[int] = ()
) -> list[int]:
    """Return the indices of the pairs of answers that a person should judge next.

    A judgment can be checked only if others judge the same pair. So the pairs that lack some of their judges come
    first, then the untouched ones, and then the rest. Each judge adds `per_judge` to a pair's entry in `counts`. The
    other arguments are those of `most_needed_prompts`.
    """
    first = int(place.team_start * len(counts))

    def rank(index: int) -> tuple[int, int]:
        judges = counts[index] // per_judge
        return -1 if 0 < judges < JUDGES_PER_PAIR else judges, (index - first) % len(counts)

    return sorted((at for at, each in enumerate(counts) if each != ANSWERED and at not in passed), key=rank)[:count]


def assignment_of(history: EventStore, campaign: int, contributor: str, link_key: str = "") -> PromptAssignment:
    """Return where a contributor begins in a campaign's prompts, and whether it reads the test sentences.

    Invited contributors get evenly spaced starting points. That of anybody else follows from a hash of its address.

    Args:
        history: The chain's events.
        campaign: The campaign's ID.
        contributor: The contributor's address.
        link_key: The address of the key in the contributor's invitation link, if it has one.
    """
    ranks = history.fold(_RANKS, job_id=campaign)
    used = keys_used_by(history, campaign, contributor)
    for key in (link_key, contributor, *used):
        if key in ranks:
            return PromptAssignment.of_invitation(ranks[key], len(ranks))
    digest = hashlib.sha256(f"{campaign} {contributor.lower()}".encode()).digest()
    return PromptAssignment(int.from_bytes(digest[:4]) / 2**32)


def _add_ranks(previous: dict[str, int], new: Sequence[Invited]) -> dict[str, int]:
    ranks = previous.copy()
    for event in new:
        ranks.setdefault(event.invitation, len(ranks))
    return ranks


_RANKS: Fold[dict[str, int]] = Fold((Invited,), {}, _add_ranks)


@contextlib.contextmanager
def serve_answer_counts(
    host: Host, campaign: int, posted: Sequence[bytes], read_answers: Callable[[], Iterable[Answers]]
) -> Iterator[None]:
    """As a validator, tell peers how often each prompt of a campaign has been answered, while the context is active.

    Args:
        host: The validator's node.
        campaign: The campaign's ID.
        posted: The digests of the campaign's prompts.
        read_answers: Returns the answers of the submissions so far. It is called in a thread.
    """
    serving = HandlerThreads("counts", host.node.subnet, threads=1)

    async def respond(peer: PeerId, message: Message) -> Message:
        contributor = message.body.decode(errors="replace")
        return Message(payload=await serving.run(peer, lambda: count_answers(posted, read_answers(), contributor)))

    unregister = host.node.handle(f"counts/1/{campaign}", respond)
    try:
        yield
    finally:
        unregister()


async def fetch_answer_counts(
    host: Host, validators: Iterable[PeerId], campaign: int, contributor: str, total: int
) -> bytes | None:
    """Ask a campaign's `validators`, one after another, how often each of its `total` prompts has been answered.

    Returns:
        One byte for each prompt: its weighted number of answers (see `count_answers`), or `ANSWERED` if the address
        `contributor` has answered it. None if no validator gave a valid reply.
    """
    for peer in validators:
        try:
            reply = await host.node.request(peer, f"counts/1/{campaign}", contributor.encode(), timeout=REQUEST_SECONDS)
            if len(reply.payload) == total:
                return bytes(reply.payload)
        except PeerError as error:
            _log.info("no counts of campaign %d from %s: %s", campaign, peer, error)
    return None

"""Decide which trainers get the *seats* of a job, which are its limited places for trainers.

A free seat goes to the first waiting trainer that is online, in the random order of the `Lottery`. A trainer loses its
seat only for what a committee member has seen for itself: the trainer is absent, or has failed in a turn alone. To be
missing from the steps is no reason, because the swarm's leader decides whose work they include.

This module does no I/O: observations and monotonic seconds go in, and decisions come out.
"""

import hashlib
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from hydra_node.chain.bindings.events import TrainerJoined
from hydra_node.chain.bindings.structs import Seating
from hydra_node.protocol.jobs.certified_head import CertifiedHead
from hydra_node.protocol.jobs.registration import JoinedTrainers
from hydra_validator.audit.certifier import GATHER_SECONDS
from hydra_validator.audit.timing import AuditTiming

MIN_OBSERVATIONS = 10
"""How often a committee member must have found a trainer offline before that can cost the trainer its seat.

Elapsed time alone is not enough, because a member that was suspended has seen nothing meanwhile.
"""
PAGE_SIZE = 32
"""How many of the trainers that wait for a place in a job are asked at a time whether they are online.

The best applicants that are known to be online are asked in addition. See `applicants_to_poll`.
"""
PAGE_SECONDS = 10
"""How long the same `PAGE_SIZE` waiting trainers are polled before the next ones are."""


class Lottery:
    """The random order of a job's trainers, which every committee member computes alike from the chain.

    The first trainers that are online get the job's seats, and the very first leads the swarm. A leader chooses who
    works and who sums, so neither a chosen key nor a fast script must win that place. A trainer's *lot* is therefore a
    hash of its wallet and of the randomness beacon's first seed after it joined, which needed the job's stake. It keeps
    that lot for the whole job: neither joining again nor forcing a restart draws another.
    """

    def __init__(self) -> None:
        # By event and not by wallet, because a reorganization of the chain can move a join to another seed.
        self._lots: dict[TrainerJoined, bytes] = {}

    async def draw(self, enrollment: JoinedTrainers, seed_after: Callable[[TrainerJoined], Awaitable[bytes]]) -> None:
        """Give each trainer that has joined its random place in the order, unless it has one.

        `seed_after` waits for the beacon's first seed after a trainer's joining. Its errors are passed on.
        """
        # In the chain's order, and also for those who have left. One that returns would otherwise wait behind a
        # latecomer's seed, and hold up the first roster until honest trainers give up.
        for joined in enrollment.first_joins.values():
            if joined not in self._lots:
                seed = await seed_after(joined)
                self._lots[joined] = hashlib.sha256(seed + f"lot:{joined.job_id}:{joined.trainer}".encode()).digest()

    def order(self, enrollment: JoinedTrainers) -> list[str]:
        """Return the wallets of the job's working and waiting trainers in their random order, the winner first.

        Trainers for which `draw` has not finished are left out.
        """
        drawn = [joined for joined in _applications(enrollment) if joined in self._lots]
        return [joined.trainer for joined in sorted(drawn, key=self._lots.__getitem__)]

    def is_drawing(self, enrollment: JoinedTrainers, closes_at: float, now: int) -> bool:
        """Return whether the first order of the trainers is still incomplete at the chain time `now`.

        It is until applications close at `closes_at`, and until everybody who applied by then has a place in the order.
        """
        in_time = (joined for joined in _applications(enrollment) if joined.timestamp <= closes_at)
        return now < closes_at or any(joined not in self._lots for joined in in_time)


def _applications(enrollment: JoinedTrainers) -> list[TrainerJoined]:
    return [enrollment.first_joins[wallet] for wallet in (enrollment.active() | enrollment.waiting()).values()]


def applicants_to_poll(queue: Sequence[str], online: Collection[str], seats: int, unix_time: float) -> set[str]:
    """Return which of the trainers that are waiting for a place in a job to ask now whether they are online.

    Any number may apply, so polling all would let the statuses of the working trainers go stale. The result is the best
    applicants that were online, and one page of the queue. The pages rotate, or offline applicants at the front would
    hide the others. They follow the wall clock, so that all committee members see the same page.

    Args:
        queue: The waiting trainers, best first.
        online: The trainers that have answered recently.
        seats: The job's number of places.
        unix_time: The wall clock in seconds.
    """
    pages = max(1, math.ceil(len(queue) / PAGE_SIZE))
    start = int(unix_time / PAGE_SECONDS) % pages * PAGE_SIZE
    best = [applicant for applicant in queue if applicant in online][: max(seats, PAGE_SIZE)]
    return {*best, *queue[start : start + PAGE_SIZE]}


@dataclass(frozen=True, slots=True)
class SeatView:
    """What one committee member currently knows about a job's seats, which are its places for trainers.

    Trainers are named by their wallet addresses.

    Attributes:
        head: The job's certified progress, with its restarts.
        seated: The trainers that have a seat, each with the launch (the run of the swarm) during which it got it.
        waiting: The other trainers that have the job's stake, in the order of the `Lottery`.
        online: The trainers that tell this member that they are ready to work.
        offers: How often the committee has given or offered a seat to each trainer.
        is_drawing: Whether the order of the applicants for the first seats is still to be drawn.
        is_closing: Whether trainers must stop, because the job was canceled or nears its deadline.
    """

    head: CertifiedHead = field(default_factory=CertifiedHead)
    seated: Mapping[str, int] = field(default_factory=dict)
    waiting: Sequence[str] = ()
    online: frozenset[str] = frozenset()
    offers: Mapping[str, int] = field(default_factory=dict)
    is_drawing: bool = False
    is_closing: bool = False


class SeatAllocator:
    """Decides for one committee member which trainers should have the limited places, or *seats*, of a training job.

    It fills free seats from the waiting trainers, and replaces those that stay offline. A decision is a `Seating`,
    which lists all trainers with a seat, and needs the signatures of a quorum.
    """

    def __init__(self, timing: AuditTiming, now: float) -> None:
        self._timing = timing
        self._terms = timing.terms
        self._view = SeatView()
        self._absent_seconds: dict[str, float] = {}
        self._observed_at = self._too_few_at = now
        self._proposals = 0
        self._disputed_seconds = 0.0  # for which a seating has been due without finding a quorum

    def observe(self, view: SeatView, now: float) -> None:
        """Record which trainers are seated, waiting and online. Call this regularly, since it also counts their
        absence.
        """
        elapsed = min(now - self._observed_at, self._timing.clock.seat_seconds / MIN_OBSERVATIONS)
        self._count_absence(view, elapsed)
        has_moved = view.seated != self._view.seated
        if any(self._options()):
            self._disputed_seconds += elapsed
        if len(view.online) < self._terms.min_trainers:
            self._too_few_at = now
        self._view = view
        self._observed_at = now
        # Not after every seating, or the applicants that caused a dispute would cause it again for each free seat.
        if has_moved and not any(self._options()):
            self._disputed_seconds = 0.0

    def _count_absence(self, view: SeatView, elapsed: float) -> None:
        # A second online makes up for one second of absence. If it erased all, a squatter would only have to blink.
        # If it erased none, a leader could unseat a trainer with a flaky link by leaving its work out.
        self._absent_seconds = {
            wallet: max(0.0, self._absent_seconds.get(wallet, 0.0) + (-elapsed if wallet in view.online else elapsed))
            for wallet in view.seated
        }
        # To leave and return costs a trainer nothing and the members gas. Those who have done so go one at a time.
        unseated = self._view.seated.keys() - view.seated.keys()
        newcomers = view.seated.keys() - self._view.offers.keys()
        if unseated and not newcomers:
            self.excuse(wallet for wallet in view.seated if self._offers_to(wallet) > 1)

    def excuse(self, wallets: Iterable[str]) -> None:
        """Reset the time for which these trainers count as offline, for example because they have contributed to a
        step.
        """
        for wallet in wallets:
            self._absent_seconds.pop(wallet, None)

    def propose(self) -> Seating | None:
        """Return the new list of the job's trainers for this member to propose now, or None if no change is due."""
        # Trainers could hide from different members, so that no two members agree on the list of the idle ones. In a
        # dispute, each proposal therefore tries another seating, such as the removal of only one of them.
        options = list(dict.fromkeys(tuple(each.trainers) for each in self._options()))
        self._proposals = self._proposals + 1 if self._dispute_rounds else 0
        return Seating(list(options[self._proposals % len(options)])) if options else None

    def endorses(self, seating: Seating) -> bool:
        """Return whether this member would sign a new list of the job's trainers that another member has proposed."""
        return seating in self._options()

    @property
    def _dispute_rounds(self) -> int:
        """For how many timeouts a change of the seats has been due without finding a quorum."""
        return int(self._disputed_seconds / (GATHER_SECONDS + self._timing.patience))

    def _options(self) -> Iterator[Seating]:
        """Yield every change of the seats with which this member agrees, beginning with the one that it prefers."""
        view = self._view
        if view.is_closing or view.head.step == self._terms.steps:
            return
        # A seat locks stake, so no other member's word makes an applicant count as online.
        # Whoever has had a chance goes to the back. With a good lot, it could otherwise waste one seat after another.
        queue = sorted((wallet for wallet in view.waiting if wallet in view.online), key=self._offers_to)
        if not view.head.launch and not self._has_gathered(queue):
            queue = []
        yield from self._seatings_from(queue)

        # An applicant that shows itself to only some members splits them. They then accept a single applicant from
        # ever further down their queues, and at last none. So the best lot that a quorum sees wins first.
        for place in range(min(self._dispute_rounds, len(queue) + 1)):
            yield from self._seatings_from(queue[place : place + 1])

    def _seatings_from(self, queue: Sequence[str]) -> Iterator[Seating]:
        """Yield the seatings that replace idle trainers or remove one, and that fill the free seats from `queue`."""
        seated = self._view.seated

        def fill(kept: Collection[str]) -> Seating:
            return Seating(sorted([*kept, *queue[: self._terms.seats - len(kept)]]))

        free_seats = self._terms.seats - len(seated)
        idle = self._absent()
        replacements = len(queue) - free_seats
        if replacements > 0:
            idle |= self._failed_alone()
            if idle:
                yield fill(seated.keys() - sorted(idle)[:replacements])
        for wallet in sorted(idle):
            yield fill(seated.keys() - {wallet})
        if queue and free_seats:
            yield fill(seated)

    def _offers_to(self, wallet: str) -> int:
        return self._view.offers.get(wallet, 0)

    def _has_gathered(self, queue: Sequence[str]) -> bool:
        """Return whether the first seats are due. No stake is locked for a job that cannot begin."""
        view = self._view
        if view.is_drawing or len(view.seated) + len(queue) < self._terms.min_trainers:
            return False
        return view.online.issuperset(view.waiting) or self._observed_at >= self._too_few_at + GATHER_SECONDS

    def _absent(self) -> set[str]:
        """Return the trainers that are offline or paused, and have been for too long."""
        absent = set()
        for wallet, seconds in self._absent_seconds.items():
            # Members pay the gas of each seating, so a trainer that keeps coming and going gets ever more time.
            returns = max(0, self._offers_to(wallet) - 1)
            if seconds >= self._timing.clock.seat_seconds * (1 + returns):
                absent.add(wallet)
        return absent - self._view.online

    def _failed_alone(self) -> set[str]:
        """Return the trainer whose turn alone has just failed, while the job has made no progress since."""
        head = self._view.head
        # Only the launch before the current one can be that turn, and only while the current one has no certified step.
        if head.launch < 2 or head.step > head.first_step:
            return set()
        turn, following = head.restarts[-2:]
        was_turn = turn.launch.opens_at > turn.step
        # A leader can force turns by stalling. It must not thereby remove a machine that is too slow only when alone.
        did_its_share = (following.step - turn.step) * self._terms.seats >= self._timing.segment_steps
        if not was_turn or did_its_share or following.launch.expelled:
            return set()
        seated_earlier = {wallet for wallet, launch in self._view.seated.items() if launch < head.launch}
        return seated_earlier.intersection(turn.launch.roster)

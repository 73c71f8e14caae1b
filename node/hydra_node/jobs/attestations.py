"""Attestations: committee members state on chain which posts lie on the log that they have replayed.

A post is *attested* once members with more than half of the committee's weight have named it. Audits never abandon an
attested step for a rival, and trainers limit their work beyond their attested posts (decision 0080).
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from hydra_node.chain.bindings.events import Attested, CommitteeDrawn, RecordPosted, ViewRecorded
from hydra_node.chain.events.base import Event

BITS = 256  # posts in one attestation


class Attestation(NamedTuple):
    """The arguments of `Committees.attest`, after the job ID."""

    first: int
    posts: int
    block_hash: bytes


class Attestations:
    """Tallies the attestations among the events of one job, given in chain order.

    Attributes:
        posts: The `RecordPosted` events. A post's number is its index here.
        attested: For the number of each attested post, the index of the event that completed its majority.
    """

    def __init__(self, events: Sequence[Event]) -> None:
        self.posts: list[RecordPosted] = []
        self.attested: dict[int, int] = {}
        self._named: dict[str, set[int]] = {}
        weights, support = dict[str, int](), Counter[int]()
        total = self._anchored = 0
        for index, event in enumerate(events):
            if isinstance(event, CommitteeDrawn):
                weights = dict(zip(event.validators, event.weights, strict=True))
                total = event.committee.total
            elif isinstance(event, ViewRecorded) and not event.number:
                self._anchored = len(self.posts)
            elif isinstance(event, RecordPosted):
                self.posts.append(event)
            elif isinstance(event, Attested):
                named = self._named.setdefault(event.validator, set())
                for number in self._numbers(event) - named:
                    named.add(number)
                    support[number] += weights[event.validator]
                    if 2 * support[number] > total:
                        self.attested.setdefault(number, index)

    def missing(self, validator: str, numbers: Collection[int]) -> Iterator[Attestation]:
        """Yield attestations for those of the posts that still need this validator's."""
        named = self._named.get(validator, ())
        left = sorted(number for number in numbers if number not in named and number not in self.attested)
        while left:
            batch = [number for number in left[:BITS] if number < left[0] + BITS]
            bitmap = sum(1 << number - batch[0] for number in batch)
            yield Attestation(batch[0], bitmap, self.posts[batch[-1]].block_hash)
            del left[: len(batch)]

    def unattested(self, trainer: str, confirmed: int) -> list[RecordPosted]:
        """Return a trainer's posts in the current log after its latest attested one and the first `confirmed`."""
        own = [number for number, post in enumerate(self.posts) if post.trainer == trainer][confirmed:]
        first = max(self._anchored, max(self.attested.keys() & own, default=-1) + 1)
        # A post that only claims unconfirmed contributions names step 0, and is never attested.
        return [self.posts[number] for number in own if number >= first and self.posts[number].last_step]

    def _numbers(self, event: Attested) -> set[int]:
        first, bitmap = event.first, event.posts
        last = first + bitmap.bit_length() - 1
        if not bitmap or last >= len(self.posts) or self.posts[last].block_hash != event.post_block_hash:
            return set()
        return {first + bit for bit in range(bitmap.bit_length()) if bitmap >> bit & 1}

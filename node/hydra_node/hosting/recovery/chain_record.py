"""What a host remembers of its chains, so that it can replace one: who has done what, and which numbers are taken."""

import logging
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Self

import msgspec
from msgspec.structs import astuple, replace

from hydra_node.chain.bindings import events
from hydra_node.chain.events.store import EventStore
from hydra_node.system import filesystem

_SKIPPED_NUMBERS = 50
_ROUNDED_TO = 100
_NONCES_PER_SECOND = 2**20

_log = logging.getLogger(__name__)


class Credits(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one account has done on a hosted network.

    Attributes:
        samples: The training samples for which it has been paid.
        items: The items of data that it has submitted and revealed.
        earned_wei: The rewards that it has claimed for both.
        sponsored: The jobs and campaigns that it has opened.
    """

    samples: int = 0
    items: int = 0
    earned_wei: int = 0
    sponsored: int = 0

    def __add__(self, other: Self) -> Self:
        return type(self)(*(one + two for one, two in zip(astuple(self), astuple(other), strict=True)))


class ChainRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a host's chains.json. It is a stored format: add fields with defaults, and change none.

    Attributes:
        first_registry: The address of the contract for submissions on the host's first chain.
        has_chain: Whether the current chain has got its contracts. If it then lacks them, it is damaged.
        replaced_because: Why the chain before the current one was given up, or "" if there was none.
        first_nonce: The number of each account's first transaction on the current chain.
        jobs_before: The number after which the current chain's jobs and campaigns begin.
        last_job: The highest number of a job or a campaign so far.
        last_block: The current chain's latest block, as of the host's last look.
        earlier: The credits on all former chains, by account.
        current: Those on the current chain, as of the host's last look.
    """

    first_registry: str = ""
    has_chain: bool = False
    replaced_because: str = ""
    first_nonce: int = 0
    jobs_before: int = 0
    last_job: int = 0
    last_block: int = 0
    earlier: dict[str, Credits] = {}
    current: dict[str, Credits] = {}

    @classmethod
    def load(cls, file: Path) -> Self:
        """Read the record from its file. It is empty if that is missing or damaged, which must not stop a host."""
        try:
            return msgspec.json.decode(filesystem.read_shared(file), type=cls)
        except FileNotFoundError:
            return cls()
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            _log.warning(
                "%s is damaged (%s), so credits from former chains are lost unless a backup has them", file, error
            )
            return cls()

    def save(self, file: Path) -> None:
        filesystem.write_private(file, msgspec.json.encode(self))

    def updated(self, history: EventStore) -> Self:
        """Return the record with what the current chain's `history` says now."""
        last_job = max([self.last_job, *(each.job_id for each in history.find(events.JobOpened))])
        return replace(self, last_job=last_job, last_block=history.latest_block_number, current=_count_credits(history))

    def totals(self) -> dict[str, Credits]:
        """Return the credits on all chains together, by account."""
        return _sum(self.earlier, self.current)

    def merged(self, other: Self) -> Self:
        """Return the record with the credits and the numbers that only `other`, such as a backup's, knows of.

        If that knows later jobs than the current chain, the host then replaces the chain.
        """
        own = self.totals()
        lacking = {
            account: Credits(
                *(max(0, a - b) for a, b in zip(astuple(each), astuple(own.get(account, Credits())), strict=True))
            )
            for account, each in other.totals().items()
        }
        return replace(
            self,
            first_registry=other.first_registry or self.first_registry,
            has_chain=self.has_chain or not self.first_nonce,  # the folder may have lost its chain with its record
            last_job=max(self.last_job, other.last_job),
            earlier=_sum(self.earlier, lacking),
        )

    def for_next_chain(self, reason: str, last_job: int, now: float) -> Self:
        """Return the record with which a new chain begins at the Unix time `now`.

        Its numbers leave a gap above `last_job` and the record's own, for the jobs that a crash or an older backup has
        kept the host from learning of. Its nonces lie above all that a former chain can have reached, even one that
        began from the same backup. So no old transaction is valid, and the contracts get other addresses.
        """
        jobs_before = -(-(max(self.last_job, last_job) + _SKIPPED_NUMBERS) // _ROUNDED_TO) * _ROUNDED_TO
        return replace(
            self,
            has_chain=False,
            replaced_because=reason,
            first_nonce=max(int(now) * _NONCES_PER_SECOND, self.first_nonce + 2**32),
            jobs_before=jobs_before,
            last_job=jobs_before,
            last_block=0,
            earlier=self.totals(),
            current={},
        )


def _sum(first: Mapping[str, Credits], second: Mapping[str, Credits]) -> dict[str, Credits]:
    return {each: first.get(each, Credits()) + second.get(each, Credits()) for each in {**first, **second}}


def _count_credits(history: EventStore) -> dict[str, Credits]:
    samples, items, earned = Counter[str](), Counter[str](), Counter[str]()
    rates = {each.job_id: each.terms.rate_per_sample for each in history.find(events.TrainingOpened)}
    for claimed in history.find(events.Claimed):
        earned[claimed.account] += claimed.amount
        if rate := rates.get(claimed.job_id):
            samples[claimed.account] += claimed.amount // rate
    for revealed in history.find(events.Revealed):
        items[revealed.contributor] += revealed.item_count
    sponsored = Counter(each.sponsor for each in history.find(events.JobOpened))
    accounts = {**items, **earned, **sponsored}
    return {each: Credits(samples[each], items[each], earned[each], sponsored[each]) for each in accounts}

"""The state that one round of audits hands to the next, so that no settled evidence is needed again."""

from enum import StrEnum
from typing import NamedTuple

from msgspec import Struct

from hydra_node.collective.protocol.log import Entry
from hydra_node.collective.protocol.record import StepRecord
from hydra_node.training.data.sampler_state import length
from hydra_node.training.journal.payroll import Payroll


class Verdict(StrEnum):
    """What an audit says about a contribution. docs/explanation/audit.md lists the consequences."""

    VERIFIED = "verified"  # the replay has the digest that the trainer signed
    CONTRADICTED = "contradicted"  # it has another one, or the trainer signed a false norm or number of samples
    UNDRAWN = "undrawn"
    UNAUDITABLE = "unauditable"  # nothing was replayed, through no fault of the trainer
    MISLED = "misled"  # contradicted, but computed from another state, which a peer may have supplied
    FORWARDED = "forwarded"  # contradicted, but sent by a gateway, whose browser may have lied
    VETOED = "vetoed"  # a quorum of jurors reports a contradiction in a last resort
    UNPOSTED = "unposted"
    FORFEITED = "forfeited"  # its sender is already convicted


class Source(NamedTuple):
    """A file of vectors and the peer that must provide it; no peer for a file that validators produced."""

    peer: str
    cid: str


class Claim(Struct, frozen=True):
    """A posted contribution. `state` is the digest of the state from which its sender says it was computed."""

    source: Source
    period: int
    drawn: bool
    state: bytes


class Step(Struct):
    """A certified step and the progress of its audit. It is *open* while any contribution is `owed`.

    Attributes:
        digest: Of the record, which commits to all earlier ones.
        signed: The digests of the contributions that have samples and a valid signature, by peer.
        owed: Peers whose contributions have no verdict yet.
        result: The file with the aggregated gradient.
        sum_drawn: Whether the result is recomputed from the contributions.
        voters: If so, the members that provably voted for it.
        rollbacks: The number of rollbacks before the step's log, which changes the order of the samples.
        since: Chain time of the round that replayed the step.
        state: Digest of the replayed state before the step.
        parameters: The CID of that state's float32 parameters, once the checkpoint has passed an open step.
    """

    record: StepRecord
    digest: bytes
    signed: dict[str, bytes]
    owed: list[str]
    claims: dict[str, Claim] = {}
    result: Source = Source("", "")
    sum_drawn: bool = False
    voters: tuple[str, ...] = ()
    rollbacks: int = 0
    since: int = 0
    state: bytes = b""
    parameters: str = ""

    def samples(self, peer: str) -> int:
        return length(self.record.ranges.get(peer, ()))

    def sources(self) -> list[Source]:
        """Return the posted files that the step's audit still needs."""
        if self.sum_drawn:
            return [self.result, *(claim.source for claim in self.claims.values())]
        return [claim.source for peer, claim in self.claims.items() if claim.drawn and peer in self.owed]


class Period(Struct):
    """A pay period: its posted steps, and counts of samples. `voided` counts those since its last intact post.

    `forfeited` is the reason why it is not paid, if any.
    """

    steps: int = 0
    claimed: int = 0
    accepted: int = 0
    voided: int = 0
    charged: int = 0
    forfeited: str = ""


class Account(Struct):
    """A trainer's cumulative record.

    Attributes:
        posts: How many of its posts have been processed.
        confirmed: How many of them need no attestation: up to the latest one on the verified log, or a rollback.
        tip: The digest of the latest step in them.
        period: Number of its current pay period.
        periods: Its unpaid periods, by decimal number.
        paid: Paid samples.
        debt: Samples to deduct from its pay, for voided contributions that were drawn and not cleared.
        lost: Forfeited samples, by a key of `settlements.REASONS`.
        claimed: The step after the latest one that it claimed.
        applied: The same, counting only claims from the recorded state.
        strikes: Drawn sums that it left unclaimed or owned a false shard of, and drawn gradients from a wrong state
            or with a false result of a browser.
        redrawn: Whether it posted a step that was then replaced, after which all its work is audited.
        left_out: How often each leader excluded its assigned work. This exposes censorship.
        payroll: Its latest payroll, if it is a gateway.
        payees: The wei of its pay that went to each browser, in decimal.
        kept: The wei that went to its own wallet as a gateway, in decimal.
        withheld: The wei of its pay that went to nobody yet, in decimal.
    """

    posts: int = 0
    confirmed: int = 0
    tip: bytes = b""
    period: int = 0
    periods: dict[str, Period] = {}
    paid: int = 0
    debt: int = 0
    lost: dict[str, int] = {}
    verdicts: dict[str, int] = {}
    claimed: int = -1
    applied: int = -1
    strikes: int = 0
    offence: str = ""
    ejected: bool = False
    redrawn: bool = False
    left_out: dict[str, int] = {}
    payroll: Payroll | None = None
    payees: dict[str, str] = {}
    kept: str = "0"
    withheld: str = "0"


class Branch(Struct, frozen=True):
    """A position in a log: its swarm ID, the fields of its `Ruling`, and a proof for `Log.from_proof`."""

    swarm: bytes = b""
    founders: tuple[str, ...] = ()
    anchor: tuple[str, ...] = ()
    first_step: int = 0
    proof: tuple[Entry, ...] = ()


class Carryover(Struct):
    """Everything besides the settlement document and its checkpoint that the next round starts from.

    Attributes:
        head: The log after the last verified step.
        progress_at: Chain time of the first post of that step.
        moved_at: The block of the latest post when `head` last changed.
        retained: The files that the `open` steps need, and `origin`.
        origin: The checkpoint of the latest rollback, from which trainers that join later start.
        voided: The end of the log that the latest rollback abandoned.
        fund: Wei that remain to pay for work in that log, in decimal.
        compensated: Wei paid for voided work so far, in decimal.
        halted: Whether a rollback is due. Nothing is attested until the next round has ordered or dismissed it.
    """

    head: Branch = Branch()
    progress_at: int = 0
    moved_at: int = -1
    accounts: dict[str, Account] = {}
    open: list[Step] = []
    retained: list[Source] = []
    origin: str = ""
    voided: Branch = Branch()
    fund: str = "0"
    compensated: str = "0"
    halted: bool = False


def count(counts: dict[str, int], key: str, amount: int = 1) -> None:
    """Add to a counter without creating entries of zero."""
    if amount:
        counts[key] = counts.get(key, 0) + amount

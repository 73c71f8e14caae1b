"""The result of a training job's round: who is paid, who is slashed, and which accusations fail. Pure functions.

A *round* is one vote on the work so far. Its pay follows from the *segments*, which are the files with the certified
steps. Each voter first publishes a `VoterReport` with the outcome of everything that runs the model: the replay of each
accusation, and the model's CID. A jury adopts the outcomes that a quorum has reported, so its ballots need no replay
and no state. However slow those are, and whomever they were shown to, honest jurors cast the same ballot.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.rewards import Reward, RewardTree
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.protocol import learning_curve
from hydra_node.protocol.jobs.segments import InvalidEvidenceError, decode_canonical
from hydra_node.protocol.learning_curve import StepMetrics
from hydra_node.protocol.settlements import AccusationVerdict, SettlementDocument, TrainerStatement
from hydra_node.runner.accusations import Judgment
from hydra_validator.committee.judge import LOST_INPUT_DIVISOR, MAX_REPORT_BYTES, ProposedResult, VoteInputs, reimburse

MAX_PENALTIES = 64
"""The contract's limit on the convictions and dismissed accusations in one result."""
MAX_FALSE_STEPS = 1024
"""The most false steps that a round's result document names."""


@dataclass(frozen=True, slots=True)
class PaidSegment:
    """What the computation of pay needs from a *segment*, which is the run of steps that one certificate covers.

    Attributes:
        samples: The number of samples that each trainer has computed in those steps, by peer ID.
        metrics: The training metrics of each step, for the job's loss curve.
        records: The digests of the steps' records.
    """

    samples: Mapping[str, int]
    metrics: Sequence[StepMetrics]
    records: frozenset[bytes] = frozenset()


@dataclass(frozen=True, slots=True)
class RoundInputs:
    """Everything on which the result of one round of a training job depends. Equal inputs give an identical result.

    Attributes:
        job_id: The job's ID.
        steps: The job's total number of steps.
        rate: The job's pay per sample, in wei.
        wallets: The wallet of each trainer, by peer ID.
        previous: The document of the latest final round.
        segments: The runs of steps that were certified since that round, up to the first that is unavailable or
            invalid.
        is_cut_short: Whether a segment is unavailable or invalid, which ends the job.
        judgments: The judgment of each new accusation, by its number.
        false_steps: The accused steps that are false and certified.
        model: The CID of the model after the last certified step, or "" if the round names none.
        slashed: The wallets that earlier rounds have slashed.
        replayed_steps: How many certified steps a hosted network's validator has recomputed, if the vote reports that.
    """

    job_id: int
    steps: int
    rate: int
    wallets: Mapping[str, str]
    previous: SettlementDocument
    segments: Sequence[PaidSegment]
    is_cut_short: bool
    judgments: Mapping[int, Judgment] = field(default_factory=dict)
    false_steps: Sequence[int] = ()
    model: str = ""
    slashed: frozenset[str] = frozenset()
    replayed_steps: int | None = None


def rewards(inputs: RoundInputs) -> dict[str, int]:
    """Return each trainer's total pay so far in wei, by lowercase wallet: the job's rate for each certified sample."""
    total = Counter(inputs.previous.rewards())
    for wallet, samples in _new_samples(inputs).items():
        total[wallet] += samples * inputs.rate
    return dict(total)


def penalties(judgments: Mapping[int, Judgment], slashed: frozenset[str] = frozenset()) -> list[AccusationVerdict]:
    """Return the convictions and dismissals that follow from the judged accusations, as a round's result lists them.

    Each cheat comes with the first accusation that names it, unless it was `slashed` earlier. The accusations that
    prove nothing follow. The list ends after `MAX_PENALTIES`.
    """
    accused_by: dict[str, int] = {}
    for number in sorted(judgments):
        for wallet in sorted(judgments[number].culprits.keys() - slashed):
            accused_by.setdefault(wallet, number)
    convictions = [AccusationVerdict(number, wallet) for wallet, number in accused_by.items()]
    dismissals = [AccusationVerdict(number) for number in sorted(judgments) if not judgments[number].culprits]
    return (convictions + dismissals)[:MAX_PENALTIES]


def settle(inputs: RoundInputs, pay: Mapping[str, int]) -> tuple[Result, bytes]:
    """Return the result of a training round for the chain, and the DAG-CBOR document from which trainers claim.

    `pay` is each wallet's total in wei: the result of `rewards`, after any reimbursement of a challenger.
    """
    previous = inputs.previous
    statements = _statements(inputs)
    samples = {statement.account: statement.samples for statement in statements}
    leaves = (Reward(wallet, wei, samples.get(wallet, 0).to_bytes(32)) for wallet, wei in pay.items())
    tree = RewardTree(inputs.job_id, leaves)
    metrics = [step for segment in inputs.segments for step in segment.metrics]
    document = SettlementDocument(
        leaves=tree.leaves(),
        trainers=statements,
        steps=previous.steps + len(metrics),
        segments=previous.segments + len(inputs.segments),
        model="" if inputs.is_cut_short else inputs.model or previous.model,
        false_steps=tuple(sorted({*previous.false_steps, *inputs.false_steps})[:MAX_FALSE_STEPS]),
        losses=learning_curve.extend(previous.losses, metrics, inputs.steps),
        replayed_steps=inputs.replayed_steps,
    )
    block = dag.encode(msgspec.msgpack.decode(msgspec.msgpack.encode(document)))
    cid = str(Cid.of(Multicodec.DAG_CBOR, block))
    named = [penalty.encode() for penalty in penalties(inputs.judgments, inputs.slashed)]
    return Result(tree.root, tree.total, inputs.is_cut_short, named, cid), block


class Ruling(NamedTuple):
    """A voter's decision in a round of a training job.

    Attributes:
        pay: The total wei that each wallet has earned so far.
        is_fault: Whether an appealed result is provably false, so that the validators who voted for it are slashed.
    """

    pay: dict[str, int]
    is_fault: bool = False


def rule_on_appeal(
    own: RoundInputs, theirs: RoundInputs | None, contested: ProposedResult, fee: int, *, pay_only: bool = False
) -> Ruling:
    """Return a juror's decision on an appeal: each wallet's pay, and whether the committee loses stake.

    The pay includes the challenger's reimbursement. The committee is at fault only if its result does not follow from
    the inputs that the committee itself had.

    Args:
        own: The inputs of the jury's vote.
        theirs: The inputs of the committee's vote. It is None if the jury cannot obtain some certified steps that the
            committee had, in which case no fault can be proved.
        contested: The committee's result and its challenger.
        fee: The job's validator fee in wei, which is the most that the challenger is reimbursed.
        pay_only: Whether to check only the pay in the committee's result, because the jury lacks an accusation's file
            or the model. The certified steps alone decide the pay, so withholding those files does not excuse a false
            payment.
    """
    if theirs is None:
        return Ruling(reimburse(rewards(own), own.previous.rewards(), contested.challenger, fee // LOST_INPUT_DIVISOR))
    their_pay = rewards(theirs)
    true_result, _ = settle(theirs, their_pay)
    is_fault = true_result.root != contested.result.root if pay_only else true_result != contested.result
    return Ruling(reimburse(rewards(own), their_pay, contested.challenger, fee), is_fault)


def _new_samples(inputs: RoundInputs) -> Counter[str]:
    samples = Counter[str]()
    for segment in inputs.segments:
        for peer, count in segment.samples.items():
            samples[inputs.wallets[peer].lower()] += count
    return samples


def _statements(inputs: RoundInputs) -> tuple[TrainerStatement, ...]:
    offenses: dict[str, str] = {}
    for number in sorted(inputs.judgments):
        judgment = inputs.judgments[number]
        for wallet, offense in judgment.culprits.items():
            offenses.setdefault(wallet.lower(), f"{offense.value} in step {judgment.step}")

    new_samples = _new_samples(inputs)
    before = {statement.account: statement for statement in inputs.previous.trainers}
    statements = []
    for peer, wallet in sorted(inputs.wallets.items()):
        account = wallet.lower()
        earlier = before.get(account, TrainerStatement(account))
        samples = earlier.samples + new_samples[account]
        offense_text = earlier.offense or offenses.get(account, "")
        if samples or offense_text:
            statements.append(TrainerStatement(account, str(peer), samples, offense_text))
    return tuple(statements)


class JudgedAccusation(msgspec.Struct, frozen=True, array_like=True):
    """A validator's finding about an accusation against a training step.

    Attributes:
        judgment: Who has signed something false. It names nobody if the accusation proves nothing.
        is_certified: Whether the false step is among the certified ones, and so has affected the model.
    """

    judgment: Judgment = Judgment()
    is_certified: bool = False


class _Encoded(msgspec.Struct, array_like=True, omit_defaults=True):
    """`VoterReport` on chain, with pairs, because a canonical map has only text as keys."""

    segments: int
    findings: list[tuple[int, JudgedAccusation]]
    undelivered: frozenset[int]
    model: str | None
    replayed_steps: int | None = None


class VoterReport(msgspec.Struct, frozen=True):
    """What one validator reports in the first phase of a vote on a training job: its inputs and its findings.

    It says nothing about an accusation that the validator had no time or no means to recompute.

    Attributes:
        segments: How many of the round's segments the validator accepts, counted from the first. A segment is the file
            of the steps that one certificate covers. The count stops at a file that was withheld or is invalid.
        findings: Its judgment of each accusation, by the accusation's number.
        undelivered: The accusations whose file was withheld. Never one that has failed in this validator's sandbox.
        model: None if it lacks the state after the last certified step. Otherwise the final model's CID, or "" while
            the job is still running.
        replayed_steps: How many certified steps it has recomputed. None except in the last round on a hosted network.
    """

    segments: int = 0
    findings: dict[int, JudgedAccusation] = {}
    undelivered: frozenset[int] = frozenset()
    model: str | None = None
    replayed_steps: int | None = None

    def encode(self) -> bytes:
        """Return the report as bytes for the chain. The last findings are dropped if it would exceed the contract's
        limit.
        """
        report = _Encoded(self.segments, list(self.findings.items()), self.undelivered, self.model, self.replayed_steps)
        while True:
            data = msgspec.msgpack.encode(report, order="deterministic")
            if len(data) <= MAX_REPORT_BYTES:
                return data
            report.findings.pop()

    @staticmethod
    def decode(data: bytes) -> VoterReport | None:
        """Decode a report that any validator has put on chain. Returns None if it is malformed."""
        try:
            raw = decode_canonical(data, _Encoded)
        except InvalidEvidenceError:
            return None
        return VoterReport(raw.segments, dict(raw.findings), raw.undelivered, raw.model, raw.replayed_steps)

    def upholds(self, number: int) -> bool:
        """Return whether this voter has found that the accusation with this number proves a trainer guilty."""
        return number in self.findings and bool(self.findings[number].judgment.culprits)

    def dismisses(self, number: int) -> bool:
        """Return whether this voter has found the accusation with this number baseless or its file withheld.

        If a quorum has, the accuser loses its bond.
        """
        return (number in self.findings or number in self.undelivered) and not self.upholds(number)


class VoteReports:
    """Combines all voters' reports in one vote on a training job, to decide which inputs its result is computed from.

    An input is left out only if a quorum lacks it. Malformed reports are ignored.
    """

    def __init__(self, vote: VoteInputs) -> None:
        decoded = [(weight, VoterReport.decode(data)) for weight, data in vote.reports]
        self._reports = [(weight, held) for weight, held in decoded if held is not None]
        self._vote = vote

    @property
    def are_binding(self) -> bool:
        """Whether voters must adopt the judgments and the model's CID in the reports, instead of computing their own.

        That is so in an appeal, once a quorum of the jury has reported. It is never so in a committee's vote, since
        each member's stake backs what it votes for.
        """
        return self._vote.by_jury and self._has_quorum(lambda _: True)

    def segments(self, certified: int) -> int:
        """Return how many of a round's new certificates are paid, given their total number `certified`.

        Each certificate names a file with training steps. The certificates are paid in order, up to but not including
        the first whose file a quorum of the voters lacks.
        """
        return sum(map(self._has_segment, range(certified)))

    def hears(self, number: int) -> bool:
        """Return whether the round's result must include a judgment of the accusation with this number.

        In a committee's vote, an accusation is judged unless a quorum of the voters has reported without upholding it.
        Once a jury's reports `are_binding`, it is judged only if a quorum has reported the same judgment.
        """
        if self.are_binding:
            return self.finding(number) is not None
        return not self._has_quorum(lambda held: not held.upholds(number))

    def dismisses(self, number: int) -> bool:
        """Return whether a quorum has found the accusation with this number baseless or withheld, which costs its bond.

        An accusation that is neither heard nor dismissed has no effect.
        """
        return self._has_quorum(lambda held: held.dismisses(number))

    def has_state(self) -> bool:
        """Return whether this vote treats the training state after the last certified step as available.

        In a committee's vote, the state is available unless a quorum reports lacking it. Once a jury's reports
        `are_binding`, a quorum must have the state and agree on the model.
        """
        if self.are_binding:
            return self.model() is not None
        return not self._has_quorum(lambda held: held.model is None)

    def finding(self, number: int) -> JudgedAccusation | None:
        """Return the judgment of the accusation with this number on which a quorum of the voters agrees, or None."""
        return self._agreed(lambda held: held.findings.get(number))

    def model(self) -> str | None:
        """Return the final model's CID on which a quorum of the voters agrees, or None.

        It is "" before the last round.
        """
        return self._agreed(lambda held: held.model)

    def replayed_steps(self) -> int | None:
        """Return how many of the job's certified steps were recomputed, according to a quorum of the voters.

        The result is None if no quorum reports the same number. Only a hosted network's validator reports one, in the
        last round.
        """
        return self._agreed(lambda held: held.replayed_steps)

    def _has_segment(self, index: int) -> bool:
        return not self._has_quorum(lambda held: held.segments <= index)

    def _has_quorum(self, says: Callable[[VoterReport], bool]) -> bool:
        return sum(weight for weight, held in self._reports if says(held)) >= self._vote.quorum

    def _agreed[T](self, value_of: Callable[[VoterReport], T | None]) -> T | None:
        support = Counter[bytes]()
        for weight, held in self._reports:
            value = value_of(held)
            key = msgspec.msgpack.encode(value, order="deterministic")
            support[key] += weight
            if support[key] >= self._vote.quorum:  # a quorum is a majority, so no other value can have one
                return value
        return None

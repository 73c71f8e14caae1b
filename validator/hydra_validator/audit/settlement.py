"""The result of a training job's round: who is paid, who is slashed, and which accusations fail. Pure functions.

Each voter's report holds the outcome of everything that runs the model: the replay of each accusation, and the model's
CID. A jury adopts the outcomes that a quorum has reported, so its ballots need no replay and no state. However slow
those are, and whomever they were shown to, honest jurors cast the same ballot.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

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

MAX_PENALTIES = 64  # the contract's limit on the penalties in one result
MAX_FALSE_STEPS = 1024  # the most false steps that a settlement document names


@dataclass(frozen=True, slots=True)
class PaidSegment:
    """What a round needs of a valid segment: each peer's samples, and the metrics of each step."""

    samples: Mapping[str, int]
    metrics: Sequence[StepMetrics]
    records: frozenset[bytes] = frozenset()


@dataclass(frozen=True, slots=True)
class RoundInputs:
    """Everything that a round's result depends on.

    Attributes:
        job_id: The job's ID.
        steps: The job's total number of steps.
        rate: The job's pay per sample, in wei.
        wallets: The wallet of each trainer's peer.
        previous: The document of the latest final round.
        segments: The segments certified since the latest final round, up to the first that is unavailable or invalid.
        is_cut_short: Whether a segment is unavailable or invalid, which ends the job.
        judgments: The judgment of each new accusation, by its number.
        false_steps: The accused steps that are false and certified.
        model: The CID of the model at the head, if the round names one.
        slashed: The wallets that earlier rounds have slashed.
        replayed_steps: The number of certified steps that a best-effort audit has replayed, if the vote reports one.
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
    """Return the cumulative pay in wei, by lowercase wallet: the job's rate for each sample in a certified record."""
    total = Counter(inputs.previous.rewards())
    for wallet, samples in _new_samples(inputs).items():
        total[wallet] += samples * inputs.rate
    return dict(total)


def penalties(judgments: Mapping[int, Judgment], slashed: frozenset[str] = frozenset()) -> list[AccusationVerdict]:
    """Return a result's penalties: each culprit with the first accusation that names it, then each dismissal."""
    accused_by: dict[str, int] = {}
    for number in sorted(judgments):
        for wallet in sorted(judgments[number].culprits.keys() - slashed):
            accused_by.setdefault(wallet, number)
    convictions = [AccusationVerdict(number, wallet) for wallet, number in accused_by.items()]
    dismissals = [AccusationVerdict(number) for number in sorted(judgments) if not judgments[number].culprits]
    return (convictions + dismissals)[:MAX_PENALTIES]


def settle(inputs: RoundInputs, pay: Mapping[str, int]) -> tuple[Result, bytes]:
    """Return a round's result and its dag-cbor document. `pay` is `rewards`, less what a challenger is reimbursed."""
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
    """A voter's decision: the cumulative `pay` in wei, and whether the backers of an appealed result are slashed."""

    pay: dict[str, int]
    is_fault: bool = False


def rule_on_appeal(
    own: RoundInputs, theirs: RoundInputs | None, contested: ProposedResult, fee: int, *, pay_only: bool = False
) -> Ruling:
    """Decide an appeal. The committee is at fault only if its result is false on its own inputs.

    Args:
        own: The inputs of the jury's vote.
        theirs: The inputs of the committee's vote, or None if the jury lacks some of its segments, which proves
            nothing.
        contested: The committee's result and its challenger.
        fee: The job's validator fee in wei, which is the most that the challenger is reimbursed.
        pay_only: Whether only the segments of `theirs` are the committee's. They alone decide the pay, so withholding
            an accusation or the model does not excuse a false payment.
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


T = TypeVar("T")


class JudgedAccusation(msgspec.Struct, frozen=True, array_like=True):
    """The `judgment` of an accusation, and whether the step that it refutes `is_certified`."""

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
    """One voter's report. It says nothing about an accusation that the voter had no time or no means to replay.

    Attributes:
        segments: How many of the new segments precede the first that it has found withheld or invalid.
        findings: The voter's judgment of each accusation, by the accusation's number.
        undelivered: The accusations whose file was withheld. Never one that has failed in this voter's sandbox.
        model: None without the state at the round's head. Otherwise the model's CID, or "" in an interim round.
        replayed_steps: How many certified steps the voter has replayed. None except at the end of a best-effort audit.
    """

    segments: int = 0
    findings: dict[int, JudgedAccusation] = {}
    undelivered: frozenset[int] = frozenset()
    model: str | None = None
    replayed_steps: int | None = None

    def encode(self) -> bytes:
        """Return the report, without its last findings if the contract would refuse it with them."""
        report = _Encoded(self.segments, list(self.findings.items()), self.undelivered, self.model, self.replayed_steps)
        while True:
            data = msgspec.msgpack.encode(report, order="deterministic")
            if len(data) <= MAX_REPORT_BYTES:
                return data
            report.findings.pop()

    @staticmethod
    def decode(data: bytes) -> "VoterReport | None":
        """Return a stranger's report, or None if it is malformed."""
        try:
            raw = decode_canonical(data, _Encoded)
        except InvalidEvidenceError:
            return None
        return VoterReport(raw.segments, dict(raw.findings), raw.undelivered, raw.model, raw.replayed_steps)

    def upholds(self, number: int) -> bool:
        """Return whether this voter has found that an accusation convicts somebody."""
        return number in self.findings and bool(self.findings[number].judgment.culprits)

    def dismisses(self, number: int) -> bool:
        """Return whether this voter would burn an accusation's bond."""
        return (number in self.findings or number in self.undelivered) and not self.upholds(number)


class VoteReports:
    """The well-formed reports of one vote, with their weights."""

    def __init__(self, vote: VoteInputs) -> None:
        decoded = [(weight, VoterReport.decode(data)) for weight, data in vote.reports]
        self._reports = [(weight, held) for weight, held in decoded if held is not None]
        self._vote = vote

    @property
    def are_binding(self) -> bool:
        """Whether ballots adopt the reported outcomes. Members never do, since their stake backs what they vote for."""
        return self._vote.by_jury and self._has_quorum(lambda _: True)

    def segments(self, certified: int) -> int:
        """Return how many of the newly `certified` segments count: all before the first that a quorum lacks."""
        return sum(map(self._has_segment, range(certified)))

    def hears(self, number: int) -> bool:
        """Return whether the result depends on an accusation's finding."""
        if self.are_binding:
            return self.finding(number) is not None
        return not self._has_quorum(lambda held: not held.upholds(number))

    def dismisses(self, number: int) -> bool:
        """Return whether an accusation loses its bond. One that is neither heard nor dismissed has no effect."""
        return self._has_quorum(lambda held: held.dismisses(number))

    def has_state(self) -> bool:
        """Return whether the state at the head is among the inputs."""
        if self.are_binding:
            return self.model() is not None
        return not self._has_quorum(lambda held: held.model is None)

    def finding(self, number: int) -> JudgedAccusation | None:
        """Return the finding that a quorum has reported for an accusation, if any."""
        return self._agreed(lambda held: held.findings.get(number))

    def model(self) -> str | None:
        """Return the model that a quorum has reported, if any."""
        return self._agreed(lambda held: held.model)

    def replayed_steps(self) -> int | None:
        """Return the number of replayed steps that a quorum has reported, if any."""
        return self._agreed(lambda held: held.replayed_steps)

    def _has_segment(self, index: int) -> bool:
        return not self._has_quorum(lambda held: held.segments <= index)

    def _has_quorum(self, says: Callable[[VoterReport], bool]) -> bool:
        return sum(weight for weight, held in self._reports if says(held)) >= self._vote.quorum

    def _agreed(self, value_of: Callable[[VoterReport], T | None]) -> T | None:
        support = Counter[bytes]()
        for weight, held in self._reports:
            value = value_of(held)
            key = msgspec.msgpack.encode(value, order="deterministic")
            support[key] += weight
            if support[key] >= self._vote.quorum:  # a quorum is a majority, so no other value can have one
                return value
        return None

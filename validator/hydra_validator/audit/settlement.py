"""The result of a training job's round: who is paid, who is slashed, and which accusations fail. Pure functions."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.rewards import Reward, RewardTree
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.protocol import curves
from hydra_node.protocol.curves import StepMetrics
from hydra_node.protocol.jobs.accusations import Judgment
from hydra_node.protocol.settlements import Penalty, SettlementDocument, TrainerStatement
from hydra_validator.committee.judge import LOST_INPUT_DIVISOR, ProposedResult, reimburse

MAX_PENALTIES = 64  # that the contract accepts in one result
MAX_FALSE_STEPS = 1024  # that a document names


@dataclass(frozen=True, slots=True)
class PaidSegment:
    """What a round needs of a valid segment: each peer's samples, and the metrics of each step."""

    samples: Mapping[str, int]
    metrics: Sequence[StepMetrics]


@dataclass(frozen=True, slots=True)
class RoundInputs:
    """Everything that a round's result depends on.

    Attributes:
        job_id: The job.
        steps: Its number of steps.
        rate: Its wei per sample.
        wallets: The wallet of each trainer's peer.
        previous: The document of the latest final round.
        segments: The segments certified since then, up to the first that is unavailable or invalid.
        is_cut_short: Whether there is such a one, which ends the job.
        judgments: The judgment of each new accusation, by its number.
        false_steps: The accused steps that are false and certified.
        model: The CID of the model at the head, if the round names one.
        slashed: The wallets that earlier rounds have slashed.
    """

    job_id: int
    steps: int
    rate: int
    wallets: Mapping[str, str]
    previous: SettlementDocument
    segments: Sequence[PaidSegment]
    is_cut_short: bool
    judgments: Mapping[int, Judgment]
    false_steps: Sequence[int]
    model: str
    slashed: frozenset[str] = frozenset()


def rewards(inputs: RoundInputs) -> dict[str, int]:
    """Return the cumulative pay in wei, by lowercase wallet: the job's rate for each sample in a certified record."""
    total = Counter(inputs.previous.rewards())
    for wallet, samples in _new_samples(inputs).items():
        total[wallet] += samples * inputs.rate
    return dict(total)


def penalties(judgments: Mapping[int, Judgment], slashed: frozenset[str] = frozenset()) -> list[Penalty]:
    """Return a result's penalties: each culprit with the first accusation that names it, then each dismissal."""
    accused_by: dict[str, int] = {}
    for number in sorted(judgments):
        for wallet in sorted(judgments[number].culprits.keys() - slashed):
            accused_by.setdefault(wallet, number)
    convictions = [Penalty(number, wallet) for wallet, number in accused_by.items()]
    dismissals = [Penalty(number) for number in sorted(judgments) if not judgments[number].culprits]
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
        losses=curves.extend(previous.losses, metrics, inputs.steps),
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
        theirs: Those of the committee's vote, or None if the jury lacks some of its segments, which proves nothing.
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
    offences: dict[str, str] = {}
    for number in sorted(inputs.judgments):
        judgment = inputs.judgments[number]
        for wallet, offence in judgment.culprits.items():
            offences.setdefault(wallet.lower(), f"{offence.value} in step {judgment.step}")

    new_samples = _new_samples(inputs)
    before = {statement.account: statement for statement in inputs.previous.trainers}
    statements = []
    for peer, wallet in sorted(inputs.wallets.items()):
        account = wallet.lower()
        earlier = before.get(account, TrainerStatement(account))
        samples = earlier.samples + new_samples[account]
        offence_text = earlier.offence or offences.get(account, "")
        if samples or offence_text:
            statements.append(TrainerStatement(account, str(peer), samples, offence_text))
    return tuple(statements)

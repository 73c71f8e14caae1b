"""A campaign in which scripted people judge answers, scored and reviewed by the real code, without a chain."""

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Self

from hydra_node.campaigns import intake
from hydra_node.collection.entries import Submitted, Terms
from hydra_node.collection.folder import Collection, Collections
from hydra_node.datasets import items, judgments
from hydra_node.datasets.judgments import Choice
from hydra_node.ipfs.ipld import unixfs
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.scores import Scores, Standing
from hydra_validator.scoring import report
from hydra_validator.scoring.pay import InvitedPlace
from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.score import score_campaign

CAMPAIGN, PRICE = 1, 32_000
VIEW = RowView(judgments.judging_columns("text", 2**16, 2**16, {"group": ()}))
Pair = Mapping[str, Any]


class Judge(NamedTuple):
    """Somebody of some `kind`, such as "honest", who submits `choices` on pairs at once."""

    kind: str
    choices: Sequence[tuple[Pair, Choice]]
    group: str | None = None
    is_invited: bool = True

    def encode(self) -> tuple[items.Item, ...]:
        own = {judgments.WRITTEN: "", "group": self.group}
        return tuple(items.encode(VIEW.columns, own | {**pair, judgments.CHOICE: at}) for pair, at in self.choices)


def longer_of(pair: Pair) -> Choice:
    """Return the choice of somebody who looks only at the answers' lengths."""
    return Choice.A if len(pair[judgments.ANSWER_A]) >= len(pair[judgments.ANSWER_B]) else Choice.B


def account_of(number: int) -> str:
    """Return the address of the judge with this index."""
    return f"0x{number + 1:040x}"


@dataclass(frozen=True)
class ScoredJudges:
    """Some `judges`, with the validators' verified report on them."""

    judges: Sequence[Judge]
    scores: Scores

    @classmethod
    def of(cls, pairs: Iterable[Pair], judges: Sequence[Judge]) -> Self:
        """Score the `judges` of a campaign that has posted these `pairs`, and whose budget covers everybody."""
        posted = tuple(items.encode(VIEW.columns[:3], dict(each)) for each in pairs)
        revealed, payloads = [], {}
        for number, judge in enumerate(judges):
            submission, account = CAMPAIGN << 32 | number + 1, account_of(number)
            revealed.append(RevealedSubmission(submission, account, judge.encode(), "", Standing(judge.is_invited)))
            place = InvitedPlace(account, len(judge.choices)) if judge.is_invited else None
            payloads[submission] = report.PayloadRef(bytes(32), "", place)
        score = score_campaign((), revealed, VIEW, seed=0, prompts=Prompts(VIEW, judgments.POSTED, posted))
        budget = PRICE * sum(len(each.choices) for each in judges)
        document, tree = report.build(
            report.ReportHeader(1, CAMPAIGN, 0, budget, bytes(32), "", PRICE), payloads, score
        )
        return cls(judges, report.verify(document, tree.root, tree.total))

    def pay(self) -> dict[str, float]:
        """Return what a judgment of each kind of judge earns on average, relative to the full price."""
        earned, given = Counter[str](), Counter[str]()
        for judge, scored in zip(self.judges, self.scores.submissions, strict=True):
            earned[judge.kind] += scored.amount
            given[judge.kind] += len(judge.choices)
        return {kind: earned[kind] / (PRICE * count) for kind, count in given.items()}

    def collect(self, folder: Path) -> Collection:
        """Return a new collection in `folder` with all judgments and their scores."""
        collection = collect(folder, self.judges)
        intake.take_scores(collection, CAMPAIGN, self.scores)
        return collection


def collect(folder: Path, judges: Sequence[Judge]) -> Collection:
    """Return a new collection in `folder` with the judgments of some `judges`, which no validator has scored."""
    names: dict[str, Any] = dict.fromkeys(("network", "sponsor", "title", "license", "consent"), "x")
    terms = Terms(campaign=CAMPAIGN, columns=VIEW.columns, prompted=judgments.POSTED, **names)
    collection, entries = Collections(folder).create(terms), []
    for number, judge in enumerate(judges):
        found, account = judge.encode(), account_of(number)
        payload = str(unixfs.cid_of(items.pack(found)))
        upload = collection.receive(found, account, payload, hashlib.sha256(account.encode()).digest())
        submission = CAMPAIGN << 32 | number + 1
        entries.append(Submitted(upload=upload.number, submission=submission, invitation=account, payload=payload))
    collection.record(lambda _: entries)
    return collection

"""Validation of campaign policies, submissions and scoring reports."""

import json
from pathlib import Path
from unittest.mock import MagicMock

import numpy as np
import pytest

from hydra_node.campaigns.contributing.admission import Admission, find_admission
from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.amounts import Currency
from hydra_node.chain.bindings.events import CampaignOpened, Committed, JobUpdated, Revealed
from hydra_node.datasets import items, merkle
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.errors import HydraError
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.protocol.campaigns.documents import download_policy
from hydra_node.protocol.campaigns.policy import MAX_POLICY_BYTES, CampaignPolicy, InvalidPolicyError, PostedPrompts
from hydra_node.protocol.campaigns.scores import InvalidScoresError, Scores
from tests.support.events import FakeHistory
from tests.support.items import array_view
from tests.support.submissions import prepare

POLICY = CampaignPolicy(
    price_wei=10**22,
    title="digits",
    columns=array_view((2, 2), classes=10, scale=16).columns,
    reference="bafkreigh2akiscaildcqabsyg3dfr6chu3fgpregiymsck7e7aqa4s52zy",
    license="CC0-1.0",
    consent="it is mine",
    max_items=25,
)


def test_policy_encoding_is_canonical_and_round_trips() -> None:
    again = CampaignPolicy.from_bytes(POLICY.canonical_bytes(), digest=POLICY.digest())
    assert again == POLICY
    assert again.canonical_bytes() == POLICY.canonical_bytes()


def test_policy_hash_mismatch_is_rejected() -> None:
    other = POLICY.replace(max_items=26)
    with pytest.raises(InvalidPolicyError, match="hash on chain"):
        CampaignPolicy.from_bytes(other.canonical_bytes(), digest=POLICY.digest())


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"max_items": 0}, "max_items"),
        ({"license": ""}, "license"),
        ({"price_wei": 0}, "price_wei"),
        ({"wants": [{"conditions": [{"subject": "class", "comparison": "=", "value": "10"}]}]}, "class=10"),
        ({"wants": [{"conditions": []}]}, "wants.0.conditions"),
        ({"title": ""}, "title"),
        ({"surprise": 1}, "surprise"),
        ({"columns": [{"name": "a", "kind": "array", "shape": [2], "dtype": "f8"}]}, "invalid dtype"),
        ({"columns": [{"name": "a", "kind": "text"}]}, "cannot collect text"),
        ({"columns": [{"name": "a", "kind": "image", "shape": [1, 9999]}]}, "an item could have"),
        ({"columns": [{"name": "a", "kind": "number", "role": "prompt"}]}, "cannot have the role"),
        ({"columns": [{"name": "a", "kind": "number", "role": "unused"}]}, "no job can train"),
    ],
)
def test_a_malformed_policy_names_the_field(change: dict[str, object], named: str) -> None:
    document = {**json.loads(POLICY.canonical_bytes()), **change}
    with pytest.raises(InvalidPolicyError, match=named):
        CampaignPolicy.from_bytes(json.dumps(document).encode())


def test_misspelled_policy_field_is_reported_before_the_missing_one() -> None:
    document = json.loads(POLICY.canonical_bytes())
    document["titel"] = document.pop("title")
    with pytest.raises(InvalidPolicyError, match=r"titel: unknown field; did you mean title\?"):
        CampaignPolicy.from_bytes(json.dumps(document).encode())


def test_oversized_policy_is_not_parsed() -> None:
    with pytest.raises(InvalidPolicyError, match="bytes"):
        CampaignPolicy.from_bytes(b" " * (MAX_POLICY_BYTES + 1))


def save(path: Path, count: int = 20, side: int = 2, label: int = 1) -> Path:
    np.savez(path, X=np.ones((count, side, side), np.uint8), y=np.full(count, label, np.int64))
    return path


def test_a_submission_commits_to_its_items(tmp_path: Path) -> None:
    prepared = prepare(POLICY, save(tmp_path / "d.npz"))
    payload = items.unpack(prepared.payload)
    assert prepared.item_count == len(payload) == 20
    assert prepared.items_root == merkle.root([items.item_hash(item) for item in payload])


def test_submission_violating_the_policy_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(HydraError, match="26 items"):
        prepare(POLICY, save(tmp_path / "many.npz", count=26))
    with pytest.raises(HydraError, match="too few to earn a reward"):
        Admission(invitation=None, room=25, unchecked=25).require_room(11)
    with pytest.raises(InvalidDataError):
        prepare(POLICY, save(tmp_path / "large.npz", side=3))
    with pytest.raises(InvalidDataError):
        prepare(POLICY, save(tmp_path / "label.npz", label=10))
    with pytest.raises(InvalidDataError):
        prepare(POLICY, tmp_path / "absent.npz")


ENTRY = {"id": 3, "contributor": "0x" + "ab" * 20, "fault": "", "buckets": b"\x00\x40\x01", "amount": "12"}


def test_report_lists_accepted_items() -> None:
    scores = Scores.read({"rule": "r", "submissions": [ENTRY], "more": 1})
    assert scores.of(3).accepted == (1, 2)
    assert scores.of(3).amount == 12
    with pytest.raises(InvalidScoresError, match="submission 4"):
        scores.of(4)


@pytest.mark.parametrize("change", [{"amount": "-1"}, {"contributor": "me"}, {"buckets": 5}, {"id": None}])
def test_a_malformed_report_is_rejected(change: dict[str, object]) -> None:
    with pytest.raises(InvalidScoresError, match=next(iter(change))):
        Scores.read({"rule": "r", "submissions": [{**ENTRY, **change}]})


@pytest.mark.parametrize("document", [None, [], {}, {"submissions": "x", "rule": "r"}, b"bytes"])
def test_non_report_document_is_rejected(document: object) -> None:
    with pytest.raises(InvalidScoresError):
        Scores.read(document)


@pytest.mark.parametrize(
    ("buckets", "amount", "explanation"),
    [
        ([32] * 16, 22_800, ""),
        ([28] * 16 + [0] * 4, 19_950, "their price is 22.8 TOK, less 2.85 TOK because some items were rejected"),
        ([64, 32], 4275, "their price is 2.85 TOK, plus a bonus of 1.425 TOK"),
    ],
)
def test_pay_is_explained_by_the_price(buckets: list[int], amount: int, explanation: str) -> None:
    entry = {**ENTRY, "buckets": bytes(buckets), "amount": str(amount)}
    pay = Scores.read({"rule": "r", "submissions": [entry]}).submissions[0].breakdown(1425)
    assert pay.full - pay.deducted + pay.bonus == amount
    assert pay.describe(Currency("TOK", 3)).removesuffix(", alike or doubtful") == explanation


def test_rejections_are_counted_by_reason() -> None:
    entry = {**ENTRY, "buckets": bytes([9, 9, 0, 0, 0]), "reasons": bytes([0, 1, 3, 2, 3]), "fault": ""}
    document = {"rule": "r", "reasons": ["", "unchecked", "not-finite", "near-duplicate"], "submissions": [entry]}
    scores = Scores.read(document)
    assert scores.explain(scores.submissions[0]) == "2 near duplicate, 1 not finite"
    assert scores.summarize(scores.submissions[0]) == (
        "2 of 5 items accepted, including 1 that validators could not check (rejected: 2 near duplicate, 1 not finite)"
    )
    entry["fault"] = "payload missing"
    faulty = Scores.read(document)
    assert faulty.explain(faulty.submissions[0]) == "payload missing"


def test_a_limit_on_chain_below_the_smallest_submission_is_refused() -> None:
    ipfs = MagicMock(cat=lambda *_, **__: POLICY.canonical_bytes())
    job = MagicMock(spec_cid=str(cid_of(b"")), spec_hash=POLICY.digest())
    assert download_policy(ipfs, MagicMock(max_items=12, price=1), job).max_items == 12
    with pytest.raises(InvalidPolicyError, match="only 11 items"):
        download_policy(ipfs, MagicMock(max_items=11), job)


def test_a_strangers_guarantee_ends_at_the_cap_if_no_item_can_be_checked() -> None:
    history = FakeHistory()
    terms = MagicMock(price=1, max_items=100, max_total_items=200, max_submissions=64, invited_only=False)
    history.emit(JobUpdated, job_id=1, job=MagicMock(reward=105, validator_fee=5))
    history.emit(CampaignOpened, job_id=1, terms=terms)
    history.emit(Committed, job_id=1, submission_id=1, item_count=30, fee=0, invitation=ZERO_ADDRESS)
    history.emit(Revealed, job_id=1, submission_id=1)
    with_numeric_label = POLICY.replace(columns=(POLICY.columns[0], Column(name="age", kind="number", role="label")))
    assert find_admission(history, 1, "ada", policy=POLICY).room == 70
    assert find_admission(history, 1, "ada", policy=POLICY).lot(bytes(32), 60).min_unchecked == 20
    assert find_admission(history, 1, "ada", policy=with_numeric_label).room == 20
    prompts = PostedPrompts(columns=(POLICY.columns[0].name,), cid="", count=50)
    with_prompts = POLICY.replace(prompts=prompts, reference_counts=(100,))
    assert find_admission(history, 1, "ada", policy=with_prompts).room == 20

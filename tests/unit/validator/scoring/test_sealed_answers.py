"""What is public of a sealed submission neither gives it away nor lets anybody else submit it."""

import contextlib
from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.chain.bindings.events import Revealed, Revoked
from hydra_node.datasets import items, sealing
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.scores import Standing
from hydra_node.roles.contributor.submit import prepare_items
from hydra_node.system.sandbox.confinement import NOTHING
from hydra_validator.campaign import sandboxed
from hydra_validator.campaign.payloads import Payloads, reveals_of
from hydra_validator.committee.workers import Workers
from tests.support.events import FakeHistory
from tests.support.ipfs.datasets import Memory
from tests.support.validator.digits_campaign import VIEW, cast

ANSWER, *REFERENCE = cast(1).reference[:41]
POLICY = CampaignPolicy(
    price_wei=1, title="?", columns=VIEW.columns, reference="", license="MIT", consent="Yes.", max_items=12, sealed=True
)
PREPARED = prepare_items(POLICY, [ANSWER], "the answer")


def test_the_root_on_chain_confirms_no_guess() -> None:
    keys = sealing.Keys.new()
    expected = sandboxed.inspect(PREPARED.encrypt(keys), 1, keys).items_root
    assert expected != PREPARED.items_root
    assert PREPARED.reveal_args("", keys)[0] == expected != PREPARED.reveal_args("", sealing.Keys.new())[0]


def test_the_digest_in_the_report_confirms_no_guess(monkeypatch: pytest.MonkeyPatch) -> None:
    ipfs = Memory()
    monkeypatch.setattr(sandboxed, "PipedClient", lambda: contextlib.nullcontext(ipfs))
    policy = POLICY.replace(reference=str(ipfs.add(items.pack(REFERENCE))))
    stored = [
        sandboxed.StoredSubmission(0, "", str(ipfs.add(PREPARED.encrypt(keys))), 1, keys, standing=Standing.INVITED)
        for keys in (sealing.Keys.new(), sealing.Keys.new())
    ]
    answer, guess = sandboxed.score(policy, stored, 1, "").submissions
    assert answer.matrix != guess.matrix


@pytest.mark.parametrize("is_revoked", [False, True])
@pytest.mark.parametrize("sealed", [False, True])
def test_a_sealed_payload_has_one_owner_but_public_answers_may_be_equal(sealed: bool, is_revoked: bool) -> None:
    history = FakeHistory()
    payload = {"cid": str(Memory().add(b"answer")), "items_root": b"root", "item_count": 1}
    for number, who in ((2, "eve"), (1, "ada"), (3, "ada")):
        history.emit(Revealed, job_id=1, submission_id=number, contributor=who, **payload)
    if is_revoked:
        history.emit(Revoked, job_id=1, submission_id=1, deferred=False)
    unused: Any = SimpleNamespace()
    payloads = Payloads(unused, unused, 1, POLICY.replace(sealed=sealed), 1, workers=Workers(), grant=NOTHING)
    refused = [each.contributor for each in reveals_of(history, 1) if payloads._fault_on_chain(each)]
    assert refused == (["eve"] if sealed else [])

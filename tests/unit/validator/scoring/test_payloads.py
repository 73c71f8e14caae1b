"""Whatever bytes a contributor revealed, the submission gets a score and a named reason, and the round goes on."""

from __future__ import annotations

import gzip
import hashlib
import io
import tarfile
import time
import zipfile
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from hydra_node.campaigns.policy import CampaignPolicy, ItemSchema
from hydra_node.datasets import items
from hydra_node.storage.errors import BlockNotFoundError, TooLargeError
from hydra_node.storage.ipld import dag, unixfs
from hydra_validator import gather
from hydra_validator.scoring import report
from hydra_validator.scoring.score import Submission, score_campaign
from tests.support.validator.digits_campaign import SCHEMA, cast

CAMPAIGN = cast(1)
GOOD = CAMPAIGN.submissions[0].items[:30]
POLICY = CampaignPolicy(
    title="digits", item_schema=SCHEMA, reference="bafy", licences=("CC0-1.0",), consent="I agree.", max_items=500
)


class Store:
    """A store that holds one payload, and refuses as the real one does what is longer than was asked for."""

    def __init__(self, payload: bytes | None) -> None:
        self.payload = payload

    def cat(self, cid: object, limit: int, timeout: float = 0, expired: object = None) -> bytes:
        if self.payload is None:
            raise BlockNotFoundError("nobody has it")
        if len(self.payload) > limit:
            raise TooLargeError(f"more than {limit} bytes")
        return self.payload

    def pin(self, cid: object) -> None:
        pass


def revealed(found: tuple[items.Item, ...], count: int | None = None, licence: str = "CC0-1.0") -> Any:
    args = {
        "cid": str(unixfs.cid_of(b"")),
        "itemCount": len(found) if count is None else count,
        "itemsRoot": items.root([items.item_hash(item) for item in found]),
        "licenceHash": hashlib.sha256(licence.encode()).digest(),
        "consentHash": hashlib.sha256(POLICY.consent.encode()).digest(),
    }
    return SimpleNamespace(args=args)


async def fetched(payload: bytes | None, event: Any) -> tuple[tuple[items.Item, ...], str]:
    fault = gather._rejection_reason(POLICY, event, 1000)
    if fault:
        return (), fault
    store: Any = Store(payload)
    return await gather._fetch(store, SimpleNamespace(), POLICY, event, time.monotonic() + 60)  # type: ignore[arg-type]


def archive(kind: str) -> bytes:
    """An archive that would write outside its folder if anybody unpacked it."""
    file = io.BytesIO()
    if kind == "zip":
        with zipfile.ZipFile(file, "w") as packed:
            packed.writestr("../../outside.npy", b"x")
    else:
        with tarfile.open(fileobj=file, mode="w") as tar:
            link = tarfile.TarInfo("data")
            link.type, link.linkname = tarfile.SYMTYPE, "/etc/passwd"
            tar.addfile(link)
    return file.getvalue()


PACKED = items.pack(SCHEMA, GOOD)
OTHER = ItemSchema(modality="image", dtype="u1", shape=(4, 4), scale=16.0, classes=10)
NODE: Any = dag.decode(PACKED)


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (None, "payload-unavailable"),
        (b"", "payload-malformed"),
        (PACKED[:-7], "payload-malformed"),
        (b"\xff" * 500, "payload-malformed"),
        (b"\x81" * 50_000, "payload-malformed"),
        (b"\x9b" + b"\xff" * 8, "payload-malformed"),
        (gzip.compress(bytes(10_000_000)), "payload-malformed"),
        (archive("zip"), "payload-malformed"),
        (archive("tar"), "payload-malformed"),
        (items.pack(OTHER, [items.Item(bytes(16), 1)]), "payload-malformed"),
        (dag.encode({**NODE, "items": []}), "payload-malformed"),
        (dag.encode({**NODE, "items": [["text", 1]]}), "payload-malformed"),
        (dag.encode({**NODE, "items": [[bytes(64), True]]}), "payload-malformed"),
        (bytes(10_000_000), "payload-too-large"),
        (items.pack(SCHEMA, GOOD[:10]), "item-count-differs"),
        (items.pack(SCHEMA, GOOD[::-1]), "items-root-differs"),
    ],
)
async def test_a_payload_that_is_not_what_was_promised(payload: bytes | None, reason: str) -> None:
    found, fault = await fetched(payload, revealed(GOOD))
    assert (found, fault) == ((), reason)
    entry = Submission(1, "0x" + "11" * 20, found, fault)
    scored = score_campaign(CAMPAIGN.reference, [entry], SCHEMA, seed=1)
    assert (scored.submissions[0].score, scored.submissions[0].fault) == (0, reason)
    about = report.Round(chain_id=1, job_id=1, round_id=1, budget=10**21, seed=bytes(32), reference="bafy")
    assert report.build(about, {1: report.Payload(bytes(32), "cid")}, scored)[1].total == 0


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (revealed(GOOD, count=0), "too-many-items"),
        (revealed(GOOD, count=10**9), "too-many-items"),
        (revealed(GOOD, licence="mine"), "licence-not-accepted"),
    ],
)
async def test_what_is_refused_before_it_is_fetched(event: Any, reason: str) -> None:
    assert await fetched(None, event) == ((), reason)


async def test_odd_items_cost_the_others_nothing() -> None:
    odd = (items.Item(b"", 3), items.Item(bytes(64), -1), items.Item(bytes(64), 2**62), items.Item(bytes(9999), 0))
    payload = dag.encode({**NODE, "items": [[item.features, item.label] for item in (*GOOD, *odd)]})
    found, fault = await fetched(payload, revealed((*GOOD, *odd)))
    assert fault == "" and len(found) == 34
    scored = score_campaign(CAMPAIGN.reference, [Submission(1, "0x1", found)], SCHEMA, seed=1).submissions[0]
    assert scored.reasons[-4:] == ("wrong-shape", "label-out-of-range", "label-out-of-range", "wrong-shape")
    assert np.mean(scored.accepted[:30]) >= 0.8

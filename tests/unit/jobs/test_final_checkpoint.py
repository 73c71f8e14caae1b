"""The final checkpoint is found even when some trainers are offline."""

from __future__ import annotations

import hashlib
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from hydra_node import settlements
from hydra_node.jobs.final_checkpoint import NoModelError, audit_warnings, final_checkpoint
from hydra_node.storage.errors import ContentNotFoundError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.ipld.unixfs import cid_of
from hydra_node.training.journal.journal import SegmentDocument

MODEL = b"a model"
STEPS = 10


class Store:
    """The content that online peers serve; `asked` records the requests."""

    def __init__(self) -> None:
        self.held = {str(cid_of(MODEL)): MODEL}
        self.asked: list[str] = []

    def cat(self, cid: Cid, _max_bytes: int) -> bytes:
        self.asked.append(str(cid))
        if str(cid) not in self.held:
            raise ContentNotFoundError(f"nobody serves {cid}")
        return self.held[str(cid)]


def posted(store: Store, trainer: str, number: int, *, model: str = "", served: bool = True) -> Any:
    first = number * STEPS
    document = msgspec.msgpack.encode(
        SegmentDocument(1, "job", trainer, first, first + STEPS - 1, (), (), (), (), model), order="deterministic"
    )
    cid = str(cid_of(document))
    if served:
        store.held[cid] = document
    return SimpleNamespace(args={"trainer": trainer, "cid": cid, "digest": hashlib.sha256(document).digest()})


def chain(events: list[Any], banned: str = "") -> Any:
    return SimpleNamespace(
        history=SimpleNamespace(refresh=lambda: None, find=lambda name, **_: events if name == "RecordPosted" else []),
        training=SimpleNamespace(is_banned=lambda _job, trainer: trainer == banned),
    )


async def test_only_the_last_record_of_each_trainer_is_fetched() -> None:
    store: Any = Store()
    model = str(cid_of(MODEL))
    events = [posted(store, "ada", number) for number in range(3)] + [posted(store, "ada", 3, model=model)]
    events += [posted(store, "bob", number, served=False) for number in range(4)]
    cid = await final_checkpoint(chain(events), store, 2)
    assert str(cid) == model
    assert sorted(store.asked) == sorted([events[3].args["cid"], events[7].args["cid"]])


async def test_banned_trainers_are_ignored() -> None:
    store: Any = Store()
    with pytest.raises(NoModelError):
        await final_checkpoint(chain([posted(store, "eve", 0, model="bafy")], banned="eve"), store, 2)


async def test_one_trainer_cannot_name_the_model_while_the_others_are_training() -> None:
    store: Any = Store()
    with pytest.raises(NoModelError):
        await final_checkpoint(
            chain([posted(store, "ada", 0), posted(store, "eve", 0, model=str(cid_of(MODEL)))]), store, 2
        )


@pytest.mark.parametrize("unpaid", [{}, {"missing": 4}, {"unposted": 4}])
def test_unchecked_work_is_reported_with_the_model(unpaid: dict[str, int], monkeypatch: pytest.MonkeyPatch) -> None:
    store: Any = Store()
    assert "not settled" in audit_warnings(chain([]), store, 2)[0]
    document = settlements.SettlementDocument([], (settlements.TrainerStatement("eve", unpaid=unpaid),))
    monkeypatch.setattr(settlements, "settled_rounds", lambda *_: [SimpleNamespace(args={"last": True})])
    monkeypatch.setattr(settlements, "documents", lambda *_: [(document, 1.0)])
    assert len(audit_warnings(chain([]), store, 2)) == len(unpaid)

"""Access control and key storage for sealed submissions."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import (
    Accepted,
    CommitteeDrawn,
    JobUpdated,
    Revealed,
    Revoked,
    VoteOpened,
    WeightChanged,
)
from hydra_node.chain.enums import State
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.chain.wallet.signatures import recover_signer
from hydra_node.datasets.sealing import Keys
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.protocol.campaigns import keys
from hydra_node.protocol.campaigns.keyring import KEYS_FOLDER, KeyRecord, KeyRing
from hydra_node.protocol.campaigns.keys import ItemAccess, get_access, is_revoked
from tests.support.events import FakeHistory, fast_poller, make_event

PAYLOAD = Cid.of(Multicodec.RAW, b"payload")
SPONSOR, VALIDATOR, JUROR, STRANGER = ("0x" + digit * 40 for digit in "aBcD")

ROOT = b"r" * 32
NOTICE_END = 130


def job(state: State) -> ContractEvent:
    times = {"started_at": int(state > State.FORMING), "ended_at": 100 * (state > State.ACTIVE), "notice_seconds": 30}
    return make_event(JobUpdated, job_id=1, job=SimpleNamespace(sponsor=SPONSOR, state=state, **times))


def drawn(draw: int) -> ContractEvent:
    committee = SimpleNamespace(draw=draw)
    return make_event(CommitteeDrawn, job_id=1, committee=committee)


def accepted(draw: int, job_id: int = 1) -> ContractEvent:
    return make_event(Accepted, job_id=job_id, validator=VALIDATOR, draw=draw)


def revoked(submission: int, *, deferred: bool) -> ContractEvent:
    return make_event(Revoked, job_id=1, submission_id=submission, deferred=deferred)


ACTIVE, SETTLED = job(State.ACTIVE), job(State.SETTLED)
REVEALED = make_event(Revealed, job_id=1, submission_id=7, cid=str(PAYLOAD), items_root=ROOT)
REPEAT = make_event(Revealed, job_id=1, submission_id=8, cid=str(PAYLOAD), items_root=ROOT, contributor=STRANGER)
COPY = make_event(Revealed, job_id=1, submission_id=6, cid=str(PAYLOAD), items_root=bytes(32))
JURY = make_event(VoteOpened, job_id=1, vote=SimpleNamespace(snapshot=5))
WEIGHTS = [
    make_event(WeightChanged, operator=JUROR, weight=300, timestamp=5),
    make_event(WeightChanged, operator=STRANGER, weight=1, timestamp=5),
    make_event(WeightChanged, operator=STRANGER, weight=300, timestamp=6),
]


@pytest.mark.parametrize(
    ("events", "wallet", "access"),
    [
        ([], VALIDATOR, ItemAccess.NONE),
        ([accepted(1)], VALIDATOR, ItemAccess.ALL),
        ([accepted(1, job_id=2)], VALIDATOR, ItemAccess.NONE),
        ([accepted(1), job(State.FORMING)], VALIDATOR, ItemAccess.NONE),
        ([accepted(1), drawn(2)], VALIDATOR, ItemAccess.NONE),
        ([], JUROR, ItemAccess.NONE),
        ([JURY], JUROR, ItemAccess.ALL),
        ([JURY], STRANGER, ItemAccess.NONE),
        ([], SPONSOR, ItemAccess.NONE),
        ([job(State.REFUNDED)], SPONSOR, ItemAccess.NONE),
        ([SETTLED], SPONSOR, ItemAccess.ACCEPTED),
        ([SETTLED], STRANGER, ItemAccess.NONE),
    ],
)
def test_access_follows_the_chain(events: list[ContractEvent], wallet: str, access: ItemAccess) -> None:
    client: Any = SimpleNamespace(history=FakeHistory(ACTIVE, drawn(1), *WEIGHTS, *events))
    assert get_access(client, 1, wallet) is access


@pytest.mark.parametrize(
    ("events", "now", "destroyed"),
    [
        ([revoked(7, deferred=False)], 0, True),
        ([revoked(7, deferred=True)], NOTICE_END, False),
        ([revoked(7, deferred=True), SETTLED], NOTICE_END - 1, False),
        ([revoked(7, deferred=True), SETTLED], NOTICE_END, True),
        ([COPY, revoked(6, deferred=False)], 0, False),
        ([COPY, revoked(6, deferred=True), SETTLED], NOTICE_END, False),
        ([REPEAT, revoked(7, deferred=True), SETTLED], NOTICE_END, True),
        ([COPY, revoked(7, deferred=True), SETTLED], NOTICE_END, True),
    ],
)
def test_only_the_owner_revokes_and_not_before_delivery(events: list[ContractEvent], now: int, destroyed: bool) -> None:
    history: Any = FakeHistory(ACTIVE, REVEALED, *events)
    assert is_revoked(history, KeyRecord(PAYLOAD, 1, Keys(), ROOT), now) == destroyed


def test_keys_are_kept_per_campaign(tmp_path: Path) -> None:
    ring = KeyRing(SecretStore(tmp_path))
    for number in (1, 11):
        ring.add(KeyRecord(PAYLOAD, number, Keys.new()))
    assert ring.forget(PAYLOAD, 1) and ring.get(PAYLOAD, 1) is None and ring.get(PAYLOAD, 11)


def test_key_ring_persists_keys_until_destroyed(tmp_path: Path) -> None:
    held = KeyRecord(PAYLOAD, 1, Keys.new(), b"r" * 32)
    KeyRing(SecretStore(tmp_path)).add(held)
    ring = KeyRing(SecretStore(tmp_path))
    assert ring.get(PAYLOAD) == held
    assert ring.all() == [held]
    assert ring.forget(PAYLOAD)
    assert ring.get(PAYLOAD) is None
    assert not ring.forget(PAYLOAD)
    assert not list(tmp_path.glob("*.secret"))


async def test_revocation_watcher_survives_a_corrupt_key_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "REVOCATION_SECONDS", 0.01)
    unpinned = asyncio.Event()
    loop = asyncio.get_running_loop()
    host: Any = SimpleNamespace(
        directory=tmp_path,
        node=SimpleNamespace(handle=lambda *_: None, subnet=str),
        ipfs=SimpleNamespace(unpin=lambda _cid: loop.call_soon_threadsafe(unpinned.set)),
    )
    refreshed = asyncio.Semaphore(0)
    history: Any = FakeHistory(ACTIVE, REVEALED, revoked(7, deferred=False))

    def poll() -> None:
        loop.call_soon_threadsafe(refreshed.release)

    exchange = keys.KeyExchange(host, SimpleNamespace(history=history, poller=fast_poller(poll)))  # type: ignore[arg-type]
    exchange.ring.add(KeyRecord(PAYLOAD, 1, Keys.new()))
    (file,) = (tmp_path / KEYS_FOLDER).iterdir()
    damaged = file.with_name(file.name.replace(str(PAYLOAD), "damaged"))
    damaged.write_bytes(b"?")
    watch = asyncio.create_task(exchange.follow_revocations())
    async with asyncio.timeout(30):
        await refreshed.acquire()
        await refreshed.acquire()
        await unpinned.wait()
    watch.cancel()
    assert exchange.ring.get(PAYLOAD) is None


def test_a_ring_holds_the_keys_of_the_largest_submission(tmp_path: Path) -> None:
    ring = KeyRing(SecretStore(tmp_path))
    held = KeyRecord(PAYLOAD, 1, Keys(items={index: bytes(32) for index in range(100_000)}))
    ring.add(held)
    assert ring.get(PAYLOAD) == held


def test_request_signer_is_recovered() -> None:
    wallet = Wallet.create()
    assert recover_signer(b"a request", wallet.sign_message(b"a request")) == wallet.address
    assert recover_signer(b"another", wallet.sign_message(b"a request")) != wallet.address
    assert recover_signer(b"a request", bytes(65)) is None
    assert recover_signer(b"a request", b"short") is None

"""Access control and key storage for sealed submissions."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.campaigns import keys
from hydra_node.campaigns.access import Access, get_access
from hydra_node.campaigns.keyring import KEYS_FOLDER, KeyRecord, KeyRing
from hydra_node.chain.enums import State
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.chain.wallet.signatures import recover_signer
from hydra_node.datasets.sealing import Keys
from hydra_node.storage.ipld.cid import Cid, Codec

PAYLOAD = Cid.of(Codec.RAW, b"payload")
SPONSOR, VALIDATOR, JUROR, STRANGER = ("0x" + digit * 40 for digit in "aBcD")

FakeEvent = tuple[str, dict[str, Any]]
OPENED: FakeEvent = ("JobOpened", {"jobId": 1, "sponsor": SPONSOR})
REVEALED: FakeEvent = ("Revealed", {"jobId": 1, "submissionId": 7, "cid": str(PAYLOAD)})
DRAWN: FakeEvent = ("RoundOpened", {"jobId": 1, "committee": [VALIDATOR]})
SETTLED: FakeEvent = ("StateChanged", {"jobId": 1, "state": State.SETTLED})
DISPUTED: list[FakeEvent] = [
    ("Challenged", {"jobId": 1, "disputeId": 3}),
    ("JurySeated", {"disputeId": 3, "jurors": [JUROR]}),
]
REVOKED: FakeEvent = ("Revoked", {"jobId": 1, "submissionId": 7})


def fake_find(*events: FakeEvent) -> Any:
    """Return a fake `EventStore.find` over these events."""

    def find(name: str, _contract: str = "", **args: Any) -> list[Any]:
        return [
            SimpleNamespace(args=values)
            for kind, values in events
            if kind == name and all(values[key] == value for key, value in args.items())
        ]

    return find


@pytest.mark.parametrize(
    ("events", "wallet", "access"),
    [
        ([OPENED, REVEALED], VALIDATOR, Access.NONE),
        ([OPENED, REVEALED, DRAWN], VALIDATOR.lower(), Access.ALL),
        ([OPENED, REVEALED, DRAWN], SPONSOR, Access.NONE),
        ([OPENED, REVEALED, DRAWN, SETTLED], SPONSOR, Access.ACCEPTED),
        ([OPENED, REVEALED, DRAWN, SETTLED], STRANGER, Access.NONE),
        ([OPENED, REVEALED, DRAWN, *DISPUTED], JUROR, Access.ALL),
        ([OPENED, REVEALED, DRAWN, SETTLED, REVOKED], SPONSOR, Access.NONE),
        ([OPENED, REVEALED, DRAWN, REVOKED], VALIDATOR, Access.NONE),
    ],
)
def test_access_follows_the_chain(events: list[FakeEvent], wallet: str, access: Access) -> None:
    assert get_access(fake_find(*events), 1, str(PAYLOAD), wallet) is access


def test_committees_of_other_campaigns_have_no_access() -> None:
    assert get_access(fake_find(OPENED, REVEALED, DRAWN), 2, str(PAYLOAD), VALIDATOR) is Access.NONE


def test_key_ring_persists_keys_until_destroyed(tmp_path: Path) -> None:
    held = KeyRecord(PAYLOAD, 1, Keys.new(), b"r" * 32)
    KeyRing(SecretStore(tmp_path)).add(held)
    ring = KeyRing(SecretStore(tmp_path))
    assert ring.get(PAYLOAD) == held
    assert ring.all() == [held]
    ring.grant(PAYLOAD, VALIDATOR)
    assert ring.has_granted(PAYLOAD, VALIDATOR.lower())
    assert not ring.has_granted(PAYLOAD, STRANGER)
    assert ring.forget(PAYLOAD)
    assert ring.get(PAYLOAD) is None
    assert not ring.has_granted(PAYLOAD, VALIDATOR)
    assert not ring.forget(PAYLOAD)
    assert not list(tmp_path.glob("*.secret"))


async def test_revocation_watcher_survives_a_corrupt_key_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "REVOCATION_SECONDS", 0.01)
    unpinned = asyncio.Event()
    loop = asyncio.get_running_loop()
    host: Any = SimpleNamespace(
        directory=tmp_path,
        node=SimpleNamespace(handle=lambda *_: None),
        ipfs=SimpleNamespace(unpin=lambda _cid: loop.call_soon_threadsafe(unpinned.set)),
    )
    refreshed = asyncio.Semaphore(0)
    history = SimpleNamespace(
        refresh=lambda: loop.call_soon_threadsafe(refreshed.release), find=fake_find(REVEALED, ("Revoked", REVOKED[1]))
    )
    exchange = keys.KeyExchange(host, SimpleNamespace(history=history))  # type: ignore[arg-type]
    exchange.ring.add(KeyRecord(PAYLOAD, 1, Keys.new()))
    (file,) = (tmp_path / KEYS_FOLDER).iterdir()
    damaged = file.with_name(file.name.replace(str(PAYLOAD), "damaged"))
    damaged.write_bytes(b"?")
    watch = asyncio.create_task(exchange.follow_revocations())
    async with asyncio.timeout(30):
        await refreshed.acquire()
        await refreshed.acquire()
        damaged.unlink()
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

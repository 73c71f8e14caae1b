"""The keys that one participant holds to sealed submissions, and whom it gave access to them."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from hydra_node.chain.wallet.secrets import InvalidSecretError, SecretStore, Value
from hydra_node.datasets.sealing import Keys
from hydra_node.storage.ipld.cid import Cid

KEYS_FOLDER = "keys"
"""Where a participant keeps its ring, in its folder."""
_KEYS, _GRANT = "sealed-", "grant-"


@dataclass(frozen=True, slots=True)
class Held:
    """The keys to a payload, and the campaign it was submitted to; by `items_root` its contributor finds it again."""

    payload: Cid
    job: int
    keys: Keys
    items_root: bytes = b""


class KeyRing:
    """Keys by payload, on disk: private files, durable when a call returns, read anew each time."""

    def __init__(self, secrets: SecretStore) -> None:
        self._secrets = secrets

    def add(self, held: Held) -> None:
        """Keep keys; other keys to the same payload take the old ones' place."""
        name = _KEYS + str(held.payload)
        record: dict[str, Value] = {"job": held.job, "root": held.items_root, "keys": msgspec.msgpack.encode(held.keys)}
        if self._secrets.get(name) not in (None, record):
            self._secrets.delete(name)
        self._secrets.put(name, record)

    def get(self, payload: Cid) -> Held | None:
        """What is held to a payload. Raises InvalidSecretError when the file is damaged."""
        record = self._secrets.get(_KEYS + str(payload))
        if record is None:
            return None
        job, root, keys = record.get("job"), record.get("root"), record.get("keys")
        if not isinstance(job, int) or not isinstance(root, bytes) or not isinstance(keys, bytes):
            raise InvalidSecretError(f"the keys to {payload} are damaged", remedy="restore them from a copy")
        return Held(payload, job, msgspec.msgpack.decode(keys, type=Keys), root)

    def keys_to(self, payload: Cid) -> Keys | None:
        """Only the keys: what `dataset.load` asks for."""
        held = self.get(payload)
        return held.keys if held else None

    def all(self) -> list[Held]:
        """Everything that is held."""
        payloads = [Cid.parse(name.removeprefix(_KEYS)) for name in self._secrets.pending(_KEYS)]
        return [held for payload in payloads if (held := self.get(payload))]

    def forget(self, payload: Cid) -> bool:
        """Destroy the keys to a payload, and every grant; whether there were any."""
        known = self._secrets.get(_KEYS + str(payload)) is not None
        self._secrets.delete(_KEYS + str(payload))
        for name in self._secrets.pending(f"{_GRANT}{payload}-"):
            self._secrets.delete(name)
        return known

    def grant(self, payload: Cid, wallet: str) -> None:
        """From now on `wallet` gets the keys held here when it asks."""
        self._secrets.put(_grant(payload, wallet), {"wallet": wallet.lower()})

    def revoke(self, payload: Cid, wallet: str) -> None:
        """No longer; the keys that it has got stay with it."""
        self._secrets.delete(_grant(payload, wallet))

    def has_granted(self, payload: Cid, wallet: str) -> bool:
        return self._secrets.get(_grant(payload, wallet)) is not None


def _grant(payload: Cid, wallet: str) -> str:
    return f"{_GRANT}{payload}-{wallet.lower()}"

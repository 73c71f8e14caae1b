"""Local storage of decryption keys and access grants for sealed submissions."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from hydra_node.chain.wallet.secrets import InvalidSecretError, SecretStore, Value
from hydra_node.datasets.sealing import Keys
from hydra_node.storage.ipld.cid import Cid

KEYS_FOLDER = "keys"
"""Location of the key ring, relative to the node's directory."""
_KEYS, _GRANT = "sealed-", "grant-"


@dataclass(frozen=True, slots=True)
class KeyRecord:
    """A payload's keys and campaign ID. The contributor looks the record up by `items_root` when resuming."""

    payload: Cid
    job: int
    keys: Keys
    items_root: bytes = b""


class KeyRing:
    """Keys by payload CID, in owner-only files. Writes are durable on return and reads are not cached."""

    def __init__(self, secrets: SecretStore) -> None:
        self._secrets = secrets

    def add(self, entry: KeyRecord) -> None:
        """Store a record, replacing any existing one for the same payload."""
        name = _KEYS + str(entry.payload)
        record: dict[str, Value] = {
            "job": entry.job,
            "root": entry.items_root,
            "keys": msgspec.msgpack.encode(entry.keys),
        }
        if self._secrets.get(name) not in (None, record):
            self._secrets.delete(name)
        self._secrets.put(name, record)

    def get(self, payload: Cid) -> KeyRecord | None:
        """Return the payload's record, if any. Raises InvalidSecretError if the file is corrupt."""
        record = self._secrets.get(_KEYS + str(payload))
        if record is None:
            return None
        job, root, keys = record.get("job"), record.get("root"), record.get("keys")
        if not isinstance(job, int) or not isinstance(root, bytes) or not isinstance(keys, bytes):
            raise InvalidSecretError(f"the key file for {payload} is corrupt", remedy="restore it from a backup")
        return KeyRecord(payload, job, msgspec.msgpack.decode(keys, type=Keys), root)

    def get_keys(self, payload: Cid) -> Keys | None:
        """Return the payload's keys, if any. Pass this method to `open_dataset`."""
        entry = self.get(payload)
        return entry.keys if entry else None

    def all(self) -> list[KeyRecord]:
        payloads = [Cid.parse(name.removeprefix(_KEYS)) for name in self._secrets.pending(_KEYS)]
        return [entry for payload in payloads if (entry := self.get(payload))]

    def forget(self, payload: Cid) -> bool:
        """Destroy the payload's keys and grants, and return whether the keys existed."""
        known = self._secrets.get(_KEYS + str(payload)) is not None
        self._secrets.delete(_KEYS + str(payload))
        for name in self._secrets.pending(f"{_GRANT}{payload}-"):
            self._secrets.delete(name)
        return known

    def grant(self, payload: Cid, wallet: str) -> None:
        """Allow `wallet` to request the payload's keys."""
        self._secrets.put(_grant(payload, wallet), {"wallet": wallet.lower()})

    def revoke(self, payload: Cid, wallet: str) -> None:
        """Remove a grant. The wallet retains any keys it has already received."""
        self._secrets.delete(_grant(payload, wallet))

    def has_granted(self, payload: Cid, wallet: str) -> bool:
        return self._secrets.get(_grant(payload, wallet)) is not None


def _grant(payload: Cid, wallet: str) -> str:
    return f"{_GRANT}{payload}-{wallet.lower()}"

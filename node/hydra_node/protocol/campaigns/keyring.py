"""Local storage of decryption keys for sealed submissions."""

from dataclasses import dataclass

import msgspec

from hydra_node.chain.wallet.secrets import SecretStore, Value
from hydra_node.datasets.sealing import Keys
from hydra_node.errors import HydraError
from hydra_node.ipfs.ipld.cid import Cid

KEYS_FOLDER = "keys"
"""Location of the key ring, relative to the node's directory."""
_KEYS = "sealed-"


@dataclass(frozen=True, slots=True)
class KeyRecord:
    """A payload's keys, the campaign for which they were obtained, and the blinded Merkle root of its items."""

    payload: Cid
    job: int
    keys: Keys
    items_root: bytes = b""


class KeyRing:
    """Keys by payload and campaign, in owner-only files. Writes are durable on return and reads are not cached."""

    def __init__(self, secrets: SecretStore) -> None:
        self._secrets = secrets

    def add(self, entry: KeyRecord) -> None:
        """Store a record, replacing any existing one for the same payload and campaign."""
        name = f"{_KEYS}{entry.payload}-{entry.job}"
        record: dict[str, Value] = {
            "job": entry.job,
            "root": entry.items_root,
            "keys": msgspec.msgpack.encode(entry.keys),
        }
        if self._secrets.get(name) not in (None, record):
            self._secrets.delete(name)
        self._secrets.put(name, record)

    def get(self, payload: Cid, job: int | None = None) -> KeyRecord | None:
        """Return the payload's record for campaign `job`, or for any. Raises HydraError if it is corrupt."""
        return next((entry for entry in self._records(f"{payload}-") if job in (None, entry.job)), None)

    def get_keys(self, payload: Cid) -> Keys | None:
        """Return the payload's keys, if any. Pass this method to `open_dataset`."""
        entry = self.get(payload)
        return entry.keys if entry else None

    def all(self) -> list[KeyRecord]:
        return self._records("")

    def _records(self, prefix: str) -> list[KeyRecord]:
        return [_decode(name, record) for name, record in self._secrets.pending(_KEYS + prefix).items()]

    def forget(self, payload: Cid, job: int | None = None) -> bool:
        """Destroy the payload's keys for campaign `job`, or for all. Return whether keys existed."""
        stored = self._secrets.pending(f"{_KEYS}{payload}-")
        names = [name for name in stored if job is None or name.endswith(f"-{job}")]
        for name in names:
            self._secrets.delete(name)
        return bool(names)


def _decode(name: str, record: dict[str, Value]) -> KeyRecord:
    payload = Cid.parse(name.split("-")[1])
    job, root, keys = record.get("job"), record.get("root"), record.get("keys")
    if not isinstance(job, int) or not isinstance(root, bytes) or not isinstance(keys, bytes):
        raise HydraError(f"the key file for {payload} is corrupt", remedy="restore it from a backup")
    return KeyRecord(payload, job, msgspec.msgpack.decode(keys, type=Keys), root)

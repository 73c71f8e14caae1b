"""Store the secrets of commit-reveal schemes durably, so that a process can still reveal them after a crash.

Submissions and ballots are first put on chain as a salted hash, and revealed later. A record is flushed to disk before
its commitment is sent, and deleted once the reveal is mined. Each record is one file with mode 0600 in a directory with
mode 0700.
"""

import logging
import os
import re
from collections.abc import Mapping
from pathlib import Path

import msgspec

from hydra_node.errors import HydraError
from hydra_node.system import filesystem

Value = int | str | bytes
SALT_BYTES = 32
MAX_RECORD = 8 * 1024 * 1024
_KEY = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}", re.ASCII)
_SUFFIX = ".secret"

_log = logging.getLogger(__name__)


class _Binary(msgspec.Struct):
    """Tells bytes from text in JSON."""

    base64: bytes


class SecretStore:
    """A directory of private records, such as a ballot and its salt, that are kept until they are revealed on chain.

    Each record has a key such as `round-12` or `job-3-submission`.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    @staticmethod
    def new_salt() -> bytes:
        """Return 32 random bytes with which to hide a value in a hash commitment."""
        return os.urandom(SALT_BYTES)

    def put(self, key: str, record: Mapping[str, Value]) -> None:
        """Write a secret `record` to disk under `key`, durably. Writing the same record again does nothing.

        Raises:
            HydraError: A different record has this key, or the key or the record is invalid.
        """
        if any(isinstance(value, bool) or not isinstance(value, Value) for value in record.values()):
            raise HydraError(f"the secret {key!r} could not be read back", expected="only int, str and bytes")
        packed = {name: _Binary(bytes(value)) if isinstance(value, bytes) else value for name, value in record.items()}
        data = msgspec.json.encode(packed)
        if len(data) > MAX_RECORD:
            raise HydraError(f"the secret {key!r} is too large", expected=f"at most {MAX_RECORD} bytes")
        filesystem.private_directory(self._directory)
        if self.get(key) == dict(record):  # this also removes a damaged file
            return
        try:
            filesystem.create_private(self._path(key), data)
        except FileExistsError:
            if self.get(key) != dict(record):
                raise HydraError(
                    f"a different secret is stored as {key!r}", remedy="delete it once it is revealed"
                ) from None

    def get(self, key: str) -> dict[str, Value] | None:
        """Return the secret record with this `key`, or None if there is none.

        A damaged file is deleted, so that its record can be derived or fetched again.
        """
        path = self._path(key)
        try:
            with filesystem.open_shared(path) as file:
                packed = msgspec.json.decode(file.read(MAX_RECORD), type=dict[str, int | str | _Binary])
        except FileNotFoundError:
            return None
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            # Not kept aside: it may hold most of a key that a revocation would then fail to destroy.
            _log.warning("deleting the damaged file %s", path)
            filesystem.remove(path)
            return None
        return {name: value.base64 if isinstance(value, _Binary) else value for name, value in packed.items()}

    def delete(self, key: str) -> None:
        """Delete the secret record with this `key`, if it exists. Call this only after its reveal is mined."""
        filesystem.remove(self._path(key))
        if self._directory.is_dir():
            filesystem.sync_directory(self._directory)

    def pending(self, prefix: str = "") -> dict[str, dict[str, Value]]:
        """Return, by key, the stored secret records whose keys start with `prefix`. They are those not yet revealed."""
        keys = sorted(path.name.removesuffix(_SUFFIX) for path in self._directory.glob(f"*{_SUFFIX}"))
        records = {key: self.get(key) for key in keys if key.startswith(prefix) and _KEY.fullmatch(key)}
        return {key: record for key, record in records.items() if record is not None}

    def _path(self, key: str) -> Path:
        if not _KEY.fullmatch(key):
            raise HydraError(
                f"{key[:140]!r} is not a valid secret name", expected="a letter or digit, then letters, digits or . _ -"
            )
        return self._directory / f"{key}{_SUFFIX}"

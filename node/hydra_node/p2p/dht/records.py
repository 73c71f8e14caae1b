"""DHT records: small values signed by their publisher.

A record is valid if its publisher signed all its fields, it has not expired, and its TTL is within the limit. For each
key and publisher, the highest sequence number wins. A key `peer/<ID>` can be written only by that peer.
"""

import hashlib
from typing import Annotated

import msgspec

from hydra_node.p2p.errors import InvalidRecordError
from hydra_node.p2p.identity import SIGNATURE_SIZE, Identity, PeerId, verify

MAX_VALUE = 4095
MAX_KEY = 256
MAX_TTL = 24 * 3600
CLOCK_SKEW = 600
"""Tolerated clock skew between peers, in seconds. It is added to every record's expiry."""
DOMAIN = "dht-record/1"
PEER_PREFIX = "peer/"
KEY_SIZE = 20


class Record(msgspec.Struct, frozen=True, array_like=True):
    """A signed value. `expires` is Unix time in seconds; `publisher` is a peer ID."""

    key: Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_KEY)]
    value: Annotated[bytes, msgspec.Meta(max_length=MAX_VALUE)]
    publisher: Annotated[str, msgspec.Meta(max_length=64)]
    sequence: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
    expires: Annotated[int, msgspec.Meta(ge=0, le=2**40)]
    signature: Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_SIZE, max_length=SIGNATURE_SIZE)]

    @property
    def peer_id(self) -> PeerId:
        """The publisher, unvalidated until `check` has passed."""
        return PeerId(self.publisher)

    @property
    def location(self) -> bytes:
        return location_of(self.key)


_decoder = msgspec.msgpack.Decoder(Record)


def location_of(key: str) -> bytes:
    """Hash a key to its 20-byte location in the node ID space."""
    return hashlib.sha256(b"hydra-dht-key:" + key.encode()).digest()[:KEY_SIZE]


def _statement(key: str, value: bytes, publisher: str, sequence: int, expires: int) -> bytes:
    return msgspec.msgpack.encode((key, value, publisher, sequence, expires))


def make_record(identity: Identity, key: str, value: bytes, *, sequence: int, expires: int) -> Record:
    """Sign a value. Raises InvalidRecordError if it is too large or the key belongs to another peer."""
    if len(value) > MAX_VALUE:
        raise InvalidRecordError(f"DHT value too large: {len(value)} bytes", expected=f"at most {MAX_VALUE}")
    if not 0 < len(key) <= MAX_KEY:
        raise InvalidRecordError(f"DHT key has {len(key)} characters", expected=f"1 to {MAX_KEY}")
    _check_owner(key, identity.peer_id)
    signature = identity.sign(_statement(key, value, identity.peer_id, sequence, expires), domain=DOMAIN)
    return Record(key, value, identity.peer_id, sequence, expires, signature)


def encode(record: Record) -> bytes:
    return msgspec.msgpack.encode(record)


def decode(data: bytes) -> Record:
    """Decode a record without validating it. Raises InvalidRecordError."""
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidRecordError(f"malformed DHT record: {error}") from error


def check(record: Record, location: bytes, now: float) -> None:
    """Raise InvalidRecordError unless the record is valid at Unix time `now` and belongs at `location`."""
    if record.location != location:
        raise InvalidRecordError("DHT record belongs to another key")
    if record.expires <= now:
        raise InvalidRecordError("DHT record has expired")
    if record.expires > now + MAX_TTL + 2 * CLOCK_SKEW:
        raise InvalidRecordError("DHT record TTL is too long", expected=f"at most {MAX_TTL} s")
    _check_owner(record.key, record.publisher)
    statement = _statement(record.key, record.value, record.publisher, record.sequence, record.expires)
    if not verify(record.publisher, statement, record.signature, domain=DOMAIN):
        raise InvalidRecordError("invalid DHT record signature")


def _check_owner(key: str, publisher: str) -> None:
    if key.startswith(PEER_PREFIX) and key != PEER_PREFIX + publisher:
        raise InvalidRecordError(
            "peer record published by another peer", expected=f"the publisher {key.removeprefix(PEER_PREFIX)}"
        )

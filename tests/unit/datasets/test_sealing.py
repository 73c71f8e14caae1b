"""Per-item encryption, key commitment and key envelopes."""

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

from hydra_node.datasets import items, sealing
from hydra_node.datasets.errors import KeyMissingError, MalformedSubmissionError, WrongKeyError
from hydra_node.datasets.sealing import Keys
from tests.support.items import from_arrays

SCHEMA = items.Schema("u1", (2, 2), 16, 10)
ITEMS = from_arrays(SCHEMA, np.arange(20).reshape(5, 2, 2), np.arange(5))


@pytest.fixture
def keys():
    return Keys.new()


@pytest.fixture
def sealed(keys):
    return sealing.unpack(sealing.seal(SCHEMA, ITEMS, keys), schema=SCHEMA)


def test_master_key_decrypts_all_items(sealed, keys):
    assert sealed.open(keys) == ITEMS


def test_item_keys_decrypt_only_their_items(sealed, keys):
    some = keys.only([1, 3])
    assert sealed.open(some, [3, 1]) == (ITEMS[3], ITEMS[1])
    assert not some.master
    with pytest.raises(KeyMissingError, match="item 2"):
        sealed.open(some, [2])


def test_payload_contains_no_plaintext(keys):
    data = sealing.seal(SCHEMA, ITEMS, keys)
    assert not any(item.features in data for item in ITEMS)
    assert sealing.is_sealed(data)
    assert not sealing.is_sealed(items.pack(SCHEMA, ITEMS))


def test_sealing_is_deterministic(keys):
    assert sealing.seal(SCHEMA, ITEMS, keys) == sealing.seal(SCHEMA, ITEMS, keys)
    assert sealing.seal(SCHEMA, ITEMS, keys) != sealing.seal(SCHEMA, ITEMS, Keys.new())


def test_wrong_key_is_rejected(sealed):
    with pytest.raises(WrongKeyError, match="item 0"):
        sealed.open(Keys.new())


def test_tampered_ciphertext_is_rejected(sealed, keys):
    box = bytearray(sealed.boxes[0])
    box[-1] ^= 1
    changed = sealing.SealedPayload(SCHEMA, (bytes(box), *sealed.boxes[1:]))
    with pytest.raises(WrongKeyError, match="ciphertext is invalid"):
        changed.open(keys)


@pytest.mark.parametrize(
    "change", [lambda boxes: boxes[:0], lambda boxes: [*boxes, b"short"], lambda boxes: [*boxes, 1], lambda _boxes: 5]
)
def test_malformed_payloads_are_rejected(sealed, change):
    from hydra_node.ipfs.ipld import dag

    data = dag.encode({"schema": SCHEMA.to_node(), "boxes": change(list(sealed.boxes))})
    with pytest.raises(MalformedSubmissionError, match="box"):
        sealing.unpack(data)


def test_envelope_is_bound_to_recipient_and_context(keys):
    private, recipient = sealing.new_recipient()
    envelope = sealing.seal_envelope(keys, recipient, b"this")
    assert sealing.open_envelope(envelope, private, b"this") == keys
    for wrong in ((sealing.new_recipient()[0], b"this"), (private, b"that")):
        with pytest.raises(WrongKeyError):
            sealing.open_envelope(envelope, *wrong)
    with pytest.raises(WrongKeyError):
        sealing.open_envelope(envelope[:40], private, b"this")
    with pytest.raises(WrongKeyError):
        sealing.seal_envelope(keys, bytes(32), b"this")


def test_envelope_with_invalid_contents_is_rejected():
    private, recipient = sealing.new_recipient()
    about = b"payload"
    for content in (b"", b"\xc1", b"\x93\x01\x02\x03"):
        envelope = sealing._ENVELOPE.encrypt(content, X25519PublicKey.from_public_bytes(recipient), about)
        with pytest.raises(WrongKeyError):
            sealing.open_envelope(envelope, private, about)

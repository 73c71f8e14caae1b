"""Sealed submissions: a key opens what it was given for, and nothing else; nobody can be shown other items."""

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

from hydra_node.datasets import items, sealing
from hydra_node.datasets.sealing import Keys
from hydra_node.storage.errors import KeyMissingError, MalformedSubmissionError, WrongKeyError

SCHEMA = items.Schema("u1", (2, 2), 16, 10)
ITEMS = items.from_arrays(SCHEMA, np.arange(20).reshape(5, 2, 2), np.arange(5))


@pytest.fixture
def keys():
    return Keys.new()


@pytest.fixture
def sealed(keys):
    return sealing.unpack(sealing.seal(SCHEMA, ITEMS, keys), schema=SCHEMA)


def test_the_master_key_opens_everything(sealed, keys):
    assert sealed.open(keys) == ITEMS


def test_keys_of_some_items_open_those_alone(sealed, keys):
    some = keys.only([1, 3])
    assert sealed.open(some, [3, 1]) == (ITEMS[3], ITEMS[1])
    assert not some.master
    with pytest.raises(KeyMissingError, match="item 2"):
        sealed.open(some, [2])


def test_the_payload_shows_no_item(keys):
    data = sealing.seal(SCHEMA, ITEMS, keys)
    assert not any(item.features in data for item in ITEMS)
    assert sealing.is_sealed(data)
    assert not sealing.is_sealed(items.pack(SCHEMA, ITEMS))


def test_the_same_items_and_key_make_the_same_payload(keys):
    assert sealing.seal(SCHEMA, ITEMS, keys) == sealing.seal(SCHEMA, ITEMS, keys)
    assert sealing.seal(SCHEMA, ITEMS, keys) != sealing.seal(SCHEMA, ITEMS, Keys.new())


def test_a_box_opens_with_the_key_it_was_made_with_and_no_other(sealed):
    with pytest.raises(WrongKeyError, match="item 0"):
        sealed.open(Keys.new())


def test_a_changed_box_does_not_open(sealed, keys):
    box = bytearray(sealed.boxes[0])
    box[-1] ^= 1
    changed = sealing.SealedPayload(SCHEMA, (bytes(box), *sealed.boxes[1:]))
    with pytest.raises(WrongKeyError, match="does not open"):
        changed.open(keys)


@pytest.mark.parametrize(
    "change", [lambda boxes: boxes[:0], lambda boxes: [*boxes, b"short"], lambda boxes: [*boxes, 1], lambda _boxes: 5]
)
def test_malformed_payloads_are_refused(sealed, change):
    from hydra_node.storage.ipld import dag

    data = dag.encode({"schema": SCHEMA.to_node(), "boxes": change(list(sealed.boxes))})
    with pytest.raises(MalformedSubmissionError, match="box"):
        sealing.unpack(data)


def test_an_envelope_opens_for_its_recipient_and_its_purpose(keys):
    private, recipient = sealing.new_recipient()
    envelope = sealing.put_in_envelope(keys, recipient, b"this")
    assert sealing.open_envelope(envelope, private, b"this") == keys
    for wrong in ((sealing.new_recipient()[0], b"this"), (private, b"that")):
        with pytest.raises(WrongKeyError):
            sealing.open_envelope(envelope, *wrong)
    with pytest.raises(WrongKeyError):
        sealing.open_envelope(envelope[:40], private, b"this")
    with pytest.raises(WrongKeyError):
        sealing.put_in_envelope(keys, bytes(32), b"this")


def test_an_envelope_with_something_else_than_keys_is_refused_by_name():
    private, recipient = sealing.new_recipient()
    about = b"payload"
    for content in (b"", b"\xc1", b"\x93\x01\x02\x03"):
        envelope = sealing._ENVELOPE.encrypt(content, X25519PublicKey.from_public_bytes(recipient), about)
        with pytest.raises(WrongKeyError):
            sealing.open_envelope(envelope, private, about)

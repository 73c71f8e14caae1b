"""Per-item encryption, key commitment and key envelopes."""

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

from hydra_node.datasets import items, sealing
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import KeyMissingError, MalformedSubmissionError, WrongKeyError
from hydra_node.datasets.sealing import Keys
from tests.support.items import array_view, from_arrays

VIEW = array_view((2, 2), classes=10, scale=16)
ITEMS = from_arrays(VIEW, np.arange(20).reshape(5, 2, 2), np.arange(5))


@pytest.fixture
def keys():
    return Keys.new()


@pytest.fixture
def sealed(keys):
    return sealing.unpack(sealing.seal(VIEW.columns, ITEMS, keys))


def test_master_key_decrypts_all_items(sealed, keys):
    assert sealed.open(keys) == ITEMS


def test_item_keys_decrypt_only_their_items(sealed, keys):
    some = keys.only([1, 3])
    assert sealed.open(some, [3, 1]) == (ITEMS[3], ITEMS[1])
    assert not some.master
    with pytest.raises(KeyMissingError, match="item 2"):
        sealed.open(some, [2])


def test_payload_contains_no_plaintext(keys):
    data = sealing.seal(VIEW.columns, ITEMS, keys)
    assert not any(VIEW.content(item) in data for item in ITEMS)
    assert sealing.is_sealed(data)
    assert not sealing.is_sealed(items.pack(ITEMS))


def test_the_size_of_a_box_gives_away_no_value(keys):
    columns = Column("text", "text", shape=(50,)), Column("ill", "category", "label", names=("no", "yes"))
    rows = {"text": "", "ill": "no"}, {"text": "a" * 50, "ill": "yes"}
    assert len({len(sealing.seal(columns, [items.encode(columns, row)], keys)) for row in rows}) == 1


def test_sealing_is_deterministic(keys):
    assert sealing.seal(VIEW.columns, ITEMS, keys) == sealing.seal(VIEW.columns, ITEMS, keys)
    assert sealing.seal(VIEW.columns, ITEMS, keys) != sealing.seal(VIEW.columns, ITEMS, Keys.new())


def test_wrong_key_is_rejected(sealed):
    with pytest.raises(WrongKeyError, match="item 0"):
        sealed.open(Keys.new())


def test_tampered_ciphertext_is_rejected(sealed, keys):
    box = bytearray(sealed.boxes[0])
    box[-1] ^= 1
    changed = sealing.SealedPayload((bytes(box), *sealed.boxes[1:]))
    with pytest.raises(WrongKeyError, match="ciphertext is invalid"):
        changed.open(keys)


@pytest.mark.parametrize(
    "change", [lambda boxes: boxes[:0], lambda boxes: [*boxes, b"short"], lambda boxes: [*boxes, 1], lambda _boxes: 5]
)
def test_malformed_payloads_are_rejected(sealed, change):
    from hydra_node.ipfs.ipld import dag

    data = dag.encode({"boxes": change(list(sealed.boxes))})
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

"""Signer recovery."""

import pytest
from eth_keys.constants import SECPK1_N

from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.chain.wallet.signatures import recover_signer, recover_typed_data_signer

TYPED = {
    "types": {"EIP712Domain": [{"name": "name", "type": "string"}], "Word": [{"name": "said", "type": "uint256"}]},
    "primaryType": "Word",
    "domain": {"name": "test"},
    "message": {"said": 7},
}


def test_signer_is_recovered() -> None:
    wallet = Wallet.create()
    assert recover_signer(b"word", wallet.sign_message(b"word")) == wallet.address
    assert recover_typed_data_signer(TYPED, wallet.sign_typed_data(TYPED)) == wallet.address
    assert recover_typed_data_signer(TYPED | {"message": {"said": 8}}, wallet.sign_typed_data(TYPED)) != wallet.address


@pytest.mark.parametrize("signature", [b"", bytes(64), bytes(65), b"\xff" * 65])
def test_malformed_signature_has_no_signer(signature: bytes) -> None:
    assert recover_signer(b"word", signature) is None
    assert recover_typed_data_signer(TYPED, signature) is None


def test_typed_data_has_no_signer_in_an_encoding_that_contracts_refuse() -> None:
    signature = Wallet.create().sign_typed_data(TYPED)
    r, s, v = signature[:32], int.from_bytes(signature[32:64]), signature[64]
    mirrored = r + (SECPK1_N - s).to_bytes(32) + bytes([27 + 28 - v])
    assert recover_typed_data_signer(TYPED, mirrored) is None
    assert recover_typed_data_signer(TYPED, signature[:64] + bytes([v - 27])) is None

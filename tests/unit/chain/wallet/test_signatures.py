"""Signer recovery."""

import pytest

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

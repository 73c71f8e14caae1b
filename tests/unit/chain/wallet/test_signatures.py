"""Whoever signed is found from the signature, and nobody from bytes that are none."""

import pytest

from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.chain.wallet.signatures import signer_of, signer_of_typed_data

TYPED = {
    "types": {"EIP712Domain": [{"name": "name", "type": "string"}], "Word": [{"name": "said", "type": "uint256"}]},
    "primaryType": "Word",
    "domain": {"name": "test"},
    "message": {"said": 7},
}


def test_the_signer_is_found() -> None:
    wallet = Wallet.create()
    assert signer_of(b"word", wallet.sign_message(b"word")) == wallet.address
    assert signer_of_typed_data(TYPED, wallet.sign_typed_data(TYPED)) == wallet.address
    assert signer_of_typed_data(TYPED | {"message": {"said": 8}}, wallet.sign_typed_data(TYPED)) != wallet.address


@pytest.mark.parametrize("signature", [b"", bytes(64), bytes(65), b"\xff" * 65])
def test_bytes_that_are_no_signature_are_nobodys(signature: bytes) -> None:
    assert signer_of(b"word", signature) is None
    assert signer_of_typed_data(TYPED, signature) is None

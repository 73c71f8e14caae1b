"""The fast signatures agree with those of eth-keys, which decide what a chain accepts."""

import itertools
import random
import subprocess
import sys

import hydra_node.chain.preload

import pytest
from eth_keys import KeyAPI, keys
from eth_keys.backends import NativeECCBackend
from eth_keys.constants import SECPK1_N, SECPK1_Gx
from eth_keys.exceptions import BadSignature

from hydra_node.chain.secp256k1 import Backend

NATIVE = KeyAPI(NativeECCBackend())


def recovered(api, digest, vrs):
    try:
        return api.ecdsa_recover(digest, keys.Signature(vrs=vrs)).to_bytes()
    except BadSignature:
        return None


def test_it_is_the_default():
    assert isinstance(keys.backend, Backend)


@pytest.mark.parametrize("seed", range(12))
def test_keys_and_signatures_are_those_of_eth_keys(seed):
    rng = random.Random(seed)
    key, digest = keys.PrivateKey(rng.randbytes(32)), rng.randbytes(32)
    assert key.public_key == NATIVE.private_key_to_public_key(key)
    v, r, s = key.sign_msg_hash(digest).vrs
    assert (v, r, s) == NATIVE.ecdsa_sign(digest, key).vrs
    # The EVM's ecrecover also takes the upper of the two values of s.
    assert recovered(keys, digest, (v, r, s)) == key.public_key.to_bytes()
    assert recovered(keys, digest, (1 - v, r, SECPK1_N - s)) == key.public_key.to_bytes()
    for forged in (v, rng.randrange(SECPK1_N), s), (v, 0, s), (v, r, 0):
        assert recovered(keys, digest, forged) == recovered(NATIVE, digest, forged)


def test_the_embedded_chain_has_it_whatever_was_imported_before():
    code = "import hydra_node.chain.embedded.evm, eth_keys; print(type(eth_keys.keys.backend).__module__)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == Backend.__module__


@pytest.mark.parametrize("number", [0, 1, SECPK1_N - 1, SECPK1_N, 2**256 - 1])
def test_ecrecover_agrees_at_the_edges(number):
    # With the generator's x as r, and s equal to the digest, the key would be the point at infinity.
    for vrs in itertools.product((0, 1), (1, 5, SECPK1_Gx, SECPK1_N - 1), (1, SECPK1_N - 1)):
        assert recovered(keys, number.to_bytes(32), vrs) == recovered(NATIVE, number.to_bytes(32), vrs)

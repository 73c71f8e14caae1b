"""The prefunded accounts of a development chain. Their keys are not secret, and must never control real funds."""

import hydra_node.chain.preload

from eth_account import Account
from eth_account.hdaccount import key_from_seed, seed_from_mnemonic
from eth_account.signers.local import LocalAccount
from eth_utils.exceptions import ValidationError

from hydra_node.errors import HydraError


def dev_accounts(mnemonic: str, count: int) -> list[LocalAccount]:
    """Derive the first `count` Ethereum accounts of a BIP-39 `mnemonic`, which are those that a local chain prefunds.

    The derivation path is that of BIP-44, as in Anvil and Ganache. Raises HydraError if the mnemonic is invalid.
    """
    try:
        seed = seed_from_mnemonic(mnemonic, "")
    except ValidationError as error:
        raise HydraError("the mnemonic is not a BIP-39 phrase", remedy="start a new devnet") from error
    return [Account.from_key(key_from_seed(seed, f"m/44'/60'/0'/0/{index}")) for index in range(count)]

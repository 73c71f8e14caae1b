"""The prefunded accounts of a development chain. Their keys are not secret, and must never control real funds."""

import hydra_node.chain.preload

from eth_account import Account
from eth_account.hdaccount import key_from_seed, seed_from_mnemonic
from eth_account.signers.local import LocalAccount
from eth_utils.exceptions import ValidationError

from hydra_node.errors import HydraError


def dev_accounts(mnemonic: str, count: int) -> list[LocalAccount]:
    """Derive the first `count` accounts of a mnemonic by BIP-44, as Anvil does. Raises HydraError."""
    try:
        seed = seed_from_mnemonic(mnemonic, "")
    except ValidationError as error:
        raise HydraError("the mnemonic is not a BIP-39 phrase", remedy="start a new devnet") from error
    return [Account.from_key(key_from_seed(seed, f"m/44'/60'/0'/0/{index}")) for index in range(count)]

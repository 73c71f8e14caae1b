"""Prefunded developer accounts, derived from a mnemonic by BIP-44 (m/44'/60'/0'/0/i)."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from eth_account.hdaccount import generate_mnemonic, key_from_seed, seed_from_mnemonic
from eth_account.types import Language
from eth_keys.datatypes import PrivateKey
from eth_utils.exceptions import ValidationError

from hydra_node.chain.files import write_private
from hydra_node.errors import HydraError


class InvalidMnemonicError(HydraError):
    """The phrase is not a valid BIP-39 mnemonic."""


@dataclass(frozen=True, slots=True)
class DevAccount:
    """A development account. Its key is not secret and must never control real funds."""

    address: str
    key: bytes = field(repr=False)


def dev_accounts(mnemonic: str, count: int) -> list[DevAccount]:
    """Derive the first `count` accounts of a mnemonic. Raises InvalidMnemonicError."""
    try:
        seed = seed_from_mnemonic(mnemonic, "")
    except ValidationError as error:
        raise InvalidMnemonicError(
            "the mnemonic is not a valid BIP-39 phrase",
            expected="12 to 24 words from the English word list with a valid checksum",
            remedy="omit it to generate one",
        ) from error
    keys = (key_from_seed(seed, f"m/44'/60'/0'/0/{index}") for index in range(count))
    return [DevAccount(PrivateKey(key).public_key.to_checksum_address(), key) for key in keys]


def stored_mnemonic(path: Path) -> str:
    """Read the mnemonic from an owner-only file, generating it on first use."""
    if path.exists():
        return path.read_text(encoding="utf-8").strip()
    mnemonic = str(generate_mnemonic(12, Language.ENGLISH))
    write_private(path, f"{mnemonic}\n".encode())
    return mnemonic

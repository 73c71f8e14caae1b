"""In-memory wallets and their encrypted keystore files.

Keystores use Web3 Secret Storage version 3, like geth and MetaMask. Keys and passwords never appear in a `repr`, error
or traceback: exceptions from the signing library are replaced by errors that do not reference its frames.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, Self, cast

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from eth_utils.address import is_hex_address, to_checksum_address

from hydra_node.chain.wallet.password import Password
from hydra_node.errors import HydraError
from hydra_node.system import file_names, terminal
from hydra_node.system.filesystem import create_private, private_directory

if TYPE_CHECKING:
    from eth_account import Account
    from eth_account.signers.local import LocalAccount

MAX_KEYSTORE = 64 * 1024
MAX_SECRET_FILE = 4096
_HOSTED_ACCOUNT = b"hydra-hosted-account/1:"  # changing it would lose every account on a hosted network
_DERIVED_SECRET = b"hydra-secret/1:"  # changing it would lose every peer key, ballot and bond in a running job
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}", re.ASCII)


class InvalidWalletError(HydraError):
    """A wallet's file, private key, name or new password is invalid."""


class WalletNotFoundError(HydraError):
    """There is no wallet with the requested name on this machine."""


class WalletExistsError(HydraError):
    """A wallet cannot be created, because one with its name exists. Wallets are never overwritten."""


class WrongPasswordError(HydraError):
    """The password does not decrypt the wallet's keystore file."""


class Kdf(Enum):
    """The key derivation function, and its cost, that turns a password into the key that encrypts a wallet's file."""

    STANDARD = ("scrypt", 2**18)
    LIGHT = ("pbkdf2", 1_000)
    """A key derivation that is fast, and so lets an attacker guess passwords quickly. For development chains only."""


@dataclass(frozen=True, slots=True)
class Wallet:
    """An Ethereum account in memory, which signs transactions and messages without exposing its private key.

    Attributes:
        address: The checksummed address. Wallets compare equal by address.
        name: The name of the keystore file from which it was loaded, or "".
    """

    address: str
    _account: LocalAccount = field(repr=False, compare=False)
    name: str = field(default="", compare=False)

    @classmethod
    def create(cls) -> Self:
        """Create an in-memory wallet with a random key."""
        return cls.from_key(_accounts().create().key)

    @classmethod
    def from_key(cls, key: bytes | str) -> Self:
        """Create a wallet from a 32-byte private key, as bytes or hex.

        Raises:
            InvalidWalletError: The key is invalid.
        """
        account = _account(key)
        del key
        if account is None:
            raise InvalidWalletError("this is not a private key", expected="32 bytes or 64 hex digits")
        return cls(account.address, account)

    def for_host(self, host_key: bytes) -> Self:
        """Derive the separate account with which this wallet signs on the network of the host with this `host_key`.

        All hosted networks have the same chain ID. Deriving the account from the host's key keeps a signature that one
        host has obtained from being valid for another, even if somebody copies a key from one network to the next.

        Args:
            host_key: The host's 32-byte public key.
        """
        return replace(self.from_key(self._derive(_HOSTED_ACCOUNT + host_key)), name=self.name)

    def derive_secret(self, purpose: str) -> bytes:
        """Derive 32 secret bytes from the wallet's private key and a `purpose`, by HKDF.

        The same wallet always gives the same bytes, so they need no backup. They reveal nothing about the key, or about
        the secrets for other purposes.
        """
        return self._derive(_DERIVED_SECRET + purpose.encode())

    def _derive(self, label: bytes) -> bytes:
        return HKDF(SHA256(), length=32, salt=None, info=label).derive(bytes(self._account.key))

    def sign_transaction(self, transaction: Mapping[str, Any]) -> bytes:
        """Sign an Ethereum transaction with the wallet's key, and return the raw bytes to broadcast.

        Args:
            transaction: Its fields as in eth-account, including `nonce`, `gas`, `chainId` and the fees.

        Raises:
            HydraError: A field is missing or invalid.
        """
        try:
            return bytes(self._account.sign_transaction(dict(transaction)).raw_transaction)
        except Exception as error:  # noqa: BLE001  the library's frames hold the key
            reason = f"{type(error).__name__}: {error}"
        raise HydraError(f"the transaction cannot be signed ({reason[:200]})")

    def sign_message(self, message: bytes | str) -> bytes:
        """Return the 65-byte signature of an EIP-191 personal message, like `personal_sign`."""
        from eth_account.messages import encode_defunct

        raw = message.encode() if isinstance(message, str) else message
        return bytes(self._account.sign_message(encode_defunct(primitive=raw)).signature)

    def sign_typed_data(self, typed: Mapping[str, Any]) -> bytes:
        """Return the 65-byte signature of a full EIP-712 message (types, domain and message)."""
        from eth_account.messages import encode_typed_data

        return bytes(self._account.sign_message(encode_typed_data(full_message=dict(typed))).signature)

    def __reduce__(self) -> NoReturn:
        raise TypeError("cannot pickle a wallet: it holds a private key")


@dataclass(frozen=True, slots=True)
class WalletEntry:
    """The name, address and path of a stored wallet, which can be read without its password."""

    name: str
    address: str
    path: Path


class WalletStore:
    """A directory of named wallets, each a password-encrypted keystore file in the format of geth and MetaMask.

    Args:
        directory: The location of the NAME.json files (mode 0600). It is created with mode 0700 if it is missing.
        kdf: The cost of the key derivation for new files. Existing ones keep their own.
    """

    def __init__(self, directory: Path, *, kdf: Kdf = Kdf.STANDARD) -> None:
        self._directory = directory
        self._kdf = kdf

    def new(self, name: str, password: str) -> Wallet:
        """Create, store and return a wallet with a random key.

        Raises:
            WalletExistsError: The name is in use.
            InvalidWalletError: The name is invalid or the password is empty.
        """
        password = Password(password)
        return self._store(name, Wallet.create(), password)

    def import_key(self, name: str, key: bytes | str, password: str) -> Wallet:
        """Store a 32-byte private key, as bytes or hex, and return its wallet.

        Raises:
            WalletExistsError: The name is in use.
            InvalidWalletError: The key or name is invalid, or the password is empty.
        """
        password = Password(password)
        account = _account(key)
        del key
        if account is None:
            raise InvalidWalletError("this is not a private key", expected="32 bytes or 64 hex digits")
        return self._store(name, Wallet(account.address, account), password)

    def import_keystore(self, name: str, file: Path, password: str) -> Wallet:
        """Import the version 3 keystore `file`, keeping its password.

        Raises:
            WalletExistsError: The name is in use.
            WalletNotFoundError: The file does not exist.
            WrongPasswordError: The password is wrong.
            InvalidWalletError: The name is invalid or the keystore is corrupt.
        """
        password = Password(password)
        return self._store(name, _decrypt(file, password), password)

    def load(self, name: str, password: str) -> Wallet:
        """Decrypt and return the wallet `name`.

        Raises:
            WalletNotFoundError: The keystore does not exist.
            WrongPasswordError: The password is wrong.
            InvalidWalletError: The name is invalid or the keystore is corrupt.
        """
        password = Password(password)
        return _decrypt(self._path(name), password)

    def require(self, name: str) -> WalletEntry:
        """Return the address and path of the wallet `name`, without decrypting it.

        Raises:
            WalletNotFoundError: There is no such wallet. The message lists those that exist.
            InvalidWalletError: The name is invalid, or the file is corrupt.
        """
        try:
            return _entry(self._path(name))
        except WalletNotFoundError as error:
            known = ", ".join(entry.name for entry in self.list())
            error.expected = f"one of {known}" if known else ""
            raise

    def check_free(self, name: str) -> None:
        """Check that a new wallet can be called `name`. Raises `WalletExistsError` or `InvalidWalletError`."""
        path = self._path(name)
        if path.exists():
            raise _exists_error(name, path)

    def list(self) -> list[WalletEntry]:
        """Return the name, address and path of each stored wallet, sorted by name. Corrupt files are skipped."""
        entries = []
        for path in self._files():
            with contextlib.suppress(InvalidWalletError):
                entries.append(_entry(path))
        return entries

    def list_corrupt(self) -> Sequence[Path]:
        """Return the JSON files in the directory that are not valid keystores."""
        valid = {entry.path for entry in self.list()}
        return [path for path in self._files() if path not in valid]

    def _files(self) -> Sequence[Path]:
        return sorted(self._directory.glob("*.json"), key=str)

    def _path(self, name: str) -> Path:
        return self._directory / f"{check_name(name)}.json"

    def _store(self, name: str, wallet: Wallet, password: Password) -> Wallet:
        path = self._path(name)
        if not password:
            raise InvalidWalletError("a wallet needs a password", expected="at least one character")
        kdf, work = self._kdf.value
        keystore = wallet._account.encrypt(password, kdf=cast(Any, kdf), iterations=work)
        private_directory(self._directory)
        try:
            # This fails if the file exists. Checking first would let two processes overwrite each other's new key.
            create_private(path, json.dumps(keystore).encode())
        except FileExistsError:
            raise _exists_error(name, path) from None
        return wallet


def check_name(name: str) -> str:
    """Return `name` if it is a valid wallet name, and a file name on every system. Raises InvalidWalletError."""
    if not _NAME.fullmatch(name):
        raise InvalidWalletError(
            f"{name[:80]!r} is not a valid wallet name", expected="a letter or digit, then letters, digits or . _ -"
        )
    if not file_names.is_portable(name):
        raise InvalidWalletError(f"{name!r} cannot name a file on Windows", remedy="choose another wallet name")
    return name


def _decrypt(path: Path, password: Password) -> Wallet:
    keystore = _read_keystore(path)
    accounts = _accounts()
    try:
        account = accounts.from_key(accounts.decrypt(keystore, password))
        return Wallet(account.address, account, path.stem)
    except Exception as error:  # noqa: BLE001  corruption raises many types, whose frames hold secrets
        is_wrong_password = isinstance(error, ValueError) and "MAC" in str(error)
    # The errors are raised outside the handler, so that they are not chained to an exception whose frames hold the
    # password.
    if is_wrong_password:
        remedy = "try again; --password-file, HYDRA_PASSWORD_FILE and HYDRA_PASSWORD override the prompt"
        raise WrongPasswordError(f"wrong password for {path}", remedy=remedy)
    raise InvalidWalletError(f"the keystore {path} is corrupt")


def _exists_error(name: str, path: Path) -> WalletExistsError:
    return WalletExistsError(f"the wallet {name!r} exists", remedy=f"choose another name, or move {path} away")


def read_secret(path: Path) -> str:
    """Read a short secret text, such as a private key, from a file, without surrounding whitespace.

    Raises:
        InvalidWalletError: The file is unreadable, too long or not text. The error never quotes the content.
    """
    try:
        with path.open("rb") as file:
            raw = file.read(MAX_SECRET_FILE + 1)
    except OSError as error:
        raise InvalidWalletError(
            f"the file {path} cannot be read ({error.strerror})", remedy="check the path"
        ) from None
    text = raw.decode(terminal.encoding_of(raw), errors="replace")
    if len(raw) > MAX_SECRET_FILE or "\ufffd" in text:
        del raw, text
        raise InvalidWalletError(f"{path} holds no private key", expected="a short text")
    return text.strip()


def _accounts() -> type[Account]:
    """Return eth-account's entry point. It is slow to import, and listing wallets does not need it."""
    import hydra_node.chain.preload

    from eth_account import Account

    return Account


def _account(key: bytes | str) -> LocalAccount | None:
    """Return the account for a key, or None. Library exceptions are dropped because their frames hold the key."""
    accounts = _accounts()
    try:
        account: LocalAccount = accounts.from_key(key)
    except Exception:  # noqa: BLE001  the library raises many kinds for a bad key
        return None
    return account


def _read_keystore(path: Path) -> dict[str, Any]:
    try:
        with path.open("rb") as file:
            raw = file.read(MAX_KEYSTORE + 1)
    except FileNotFoundError, NotADirectoryError:
        raise WalletNotFoundError(
            f"there is no wallet {path.stem!r} in {path.parent}",
            remedy=f"create one with: hydra-node wallet new {path.stem}",
        ) from None
    except OSError as error:
        raise InvalidWalletError(f"the keystore {path} cannot be read ({error.strerror})") from None
    if len(raw) > MAX_KEYSTORE:
        raise InvalidWalletError(f"{path} is too large for a keystore", expected=f"at most {MAX_KEYSTORE} bytes")
    try:
        keystore = json.loads(raw)
    except ValueError:
        keystore = None
    if not isinstance(keystore, dict) or keystore.get("version") != 3:
        raise InvalidWalletError(f"{path} is corrupt or not a keystore", expected="a version 3 keystore in JSON")
    return keystore


def _entry(path: Path) -> WalletEntry:
    address = str(_read_keystore(path).get("address"))
    if not is_hex_address(address):
        remedy = "import it again: hydra-node wallet import NAME --key-file FILE"
        raise InvalidWalletError(f"{path} has no valid address", remedy=remedy)
    return WalletEntry(path.stem, to_checksum_address(address), path)

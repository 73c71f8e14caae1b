"""Store the keys of a hosted network's members. Like an SSH key without a passphrase, each is a private file.

A key is random, so it reveals nothing about a wallet that is used elsewhere. It lies in a folder that is named after
the host, where no other network looks for it. Whoever steals it can act as that member until the host removes them, and
gains nothing on any other network.
"""

import contextlib
import os
import secrets
from dataclasses import dataclass
from pathlib import Path

from hydra_node.chain.wallet.keystore import InvalidWalletError, Wallet, WalletNotFoundError, check_name, read_secret
from hydra_node.system.filesystem import create_private, private_directory
from hydra_node.system.terminal import quote

KEY_BYTES = 32


@dataclass(frozen=True, slots=True)
class MemberKeys:
    """The unencrypted keys with which this machine acts on one hosted network, as files NAME.key in `folder`."""

    folder: Path

    def path(self, name: str) -> Path:
        """Return the path of the key file `name`, which need not exist. Raises InvalidWalletError for a bad name."""
        return self.folder / f"{check_name(name)}.key"

    def names(self) -> list[str]:
        """Return the sorted names of the keys that this machine has for the network."""
        return sorted(path.stem for path in self.folder.glob("*.key"))

    def create(self, name: str, key: bytes | None = None) -> Wallet:
        """Store a private key under `name` unless one exists, and return the wallet of the key that is stored now.

        The key is `key`, or else random. The file appears whole or not at all, and is on disk before any host can learn
        of the key.
        """
        private_directory(self.folder.parent)
        private_directory(self.folder)
        with contextlib.suppress(FileExistsError):
            create_private(self.path(name), (key or secrets.token_bytes(KEY_BYTES)).hex().encode())
        return self.load(name)

    def load(self, name: str) -> Wallet:
        """Read the private key `name` for this hosted network, and return it as a wallet.

        Raises:
            WalletNotFoundError: There is no such key.
            InvalidWalletError: The file is damaged, or other users can read it.
        """
        path = self.path(name)
        if not path.exists():
            remedy = f"ask the host for a link, and run: hydra-node join LINK --wallet {name}"
            raise WalletNotFoundError(f"{name!r} has not joined this network from this computer", remedy=remedy)
        if os.name == "posix" and path.stat().st_mode & 0o077:
            raise InvalidWalletError(f"other users can read the key {path}", remedy=f"run: chmod 600 {quote(path)}")
        try:
            return Wallet.from_key(read_secret(path))
        except InvalidWalletError:
            remedy = "restore it from a copy; or move it away, and join again with a link from the host"
            raise InvalidWalletError(f"the key {path} is damaged", remedy=remedy) from None

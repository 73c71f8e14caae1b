"""A wallet's password in the system's keyring: the Credential Manager, the Keychain or the Secret Service.

Only the volunteer looks here. Commands that move tokens elsewhere still ask for the password.
"""

import contextlib
from collections.abc import Iterator

import keyring
from keyring.backend import KeyringBackend
from keyring.backends.chainer import ChainerBackend
from keyring.core import recommended

from hydra_node.chain.wallet.password import Password
from hydra_node.errors import HydraError

SERVICE = "Hydra wallet"


def save(address: str, password: Password) -> None:
    """Store the password of the wallet with this `address` in the system's keyring. Raises HydraError."""
    with _system_keyring() as store:
        store.set_password(SERVICE, address, str(password))


def load(address: str) -> Password:
    """Return the password of the wallet with this `address` from the system's keyring.

    Raises:
        HydraError: The keyring does not have the password, or cannot be unlocked.
    """
    with _system_keyring() as store:
        found = store.get_password(SERVICE, address)
    if found is None:
        raise HydraError(
            "the wallet's password is not in the keyring", remedy="run: hydra-node volunteer start --at-login"
        )
    return Password(found)


def forget(address: str) -> None:
    """Delete a wallet's password from the system's keyring, if it is there. Raises HydraError."""
    with _system_keyring() as store:
        if store.get_password(SERVICE, address) is not None:
            store.delete_password(SERVICE, address)


@contextlib.contextmanager
def _system_keyring() -> Iterator[KeyringBackend]:
    remedy = "to do without it, write the password to a private file and run: hydra-node config set password_file FILE"
    try:
        chosen = keyring.get_keyring()
        candidates = chosen.backends if isinstance(chosen, ChainerBackend) else [chosen]
        # The others discard the password, or write it to a plain file.
        secure = [each for each in candidates if recommended(each)]
        if not secure:
            raise LookupError("none is running")
        yield secure[0]
    except Exception as error:  # each backend lets the errors of its own library through
        raise HydraError(f"cannot use the system's keyring ({error})", remedy=remedy) from error

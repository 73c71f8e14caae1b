"""The *enrollment*: the wallet, network and options with which a computer volunteers.

It is saved in a file, because a daemon that starts at login gets no options or environment variables.
"""

from dataclasses import replace
from pathlib import Path
from typing import Self

import msgspec

from hydra_node.daemon import volunteer_folder
from hydra_node.errors import HydraError
from hydra_node.session import config as settings
from hydra_node.session.config import Config
from hydra_node.session.session import Session
from hydra_node.system.filesystem import private_directory, read_shared, write_private

_FILE = "enrollment.json"


class Enrollment(msgspec.Struct, frozen=True, kw_only=True):
    """The saved choices with which a computer's background daemon runs: its wallet, its network, and whether it trains.

    Attributes:
        wallet: The wallet's name.
        trains: Whether the owner has agreed to train. Otherwise, the daemon only serves.
        address: The wallet's address on this network.
        keyring_entry: The address in the wallet's file, under which its password is saved for all networks. It is empty
            on a hosted network, whose key has no password.
        escrow: The escrow contract's address, by which the daemon notices a change of network.
        min_pay_wei: The lowest hourly pay for which to take a job, or None for the default.
        variables: The settings that were not from the configuration file, as environment variables.
    """

    wallet: str
    trains: bool
    address: str
    keyring_entry: str
    escrow: str
    min_pay_wei: int | None
    variables: dict[str, str]

    @classmethod
    def of(cls, session: Session, *, trains: bool, min_pay_wei: int | None = None) -> Self:
        """Return the choices that make a background daemon use this session's wallet, network and settings."""
        return cls(
            wallet=session.wallet_name,
            trains=trains,
            address=session.address,
            keyring_entry=session.wallet_file.address if session.needs_password else "",
            escrow=session.reader.escrow.address,
            min_pay_wei=min_pay_wei,
            variables=unsaved_settings(session),
        )

    @classmethod
    def load(cls, home: Path) -> Self | None:
        """Read the background daemon's saved choices from `home`, or return None if the computer has never volunteered.

        Raises HydraError if the file is damaged.
        """
        path = volunteer_folder(home) / _FILE
        try:
            return msgspec.json.decode(read_shared(path), type=cls)
        except FileNotFoundError:
            return None
        except ValueError, RecursionError:
            raise HydraError(f"cannot read {path}", remedy="delete it, and run: hydra-node volunteer start") from None

    def save(self, home: Path) -> None:
        write_private(private_directory(volunteer_folder(home)) / _FILE, msgspec.json.encode(self))


def lasting_password_file(config: Config) -> Path | None:
    """Return the configured password file if a later process can read it, and None if it is a pipe or is not set."""
    file = config.password_file
    return file if file and file.is_file() else None


def unsaved_settings(session: Session) -> dict[str, str]:
    """Return, as environment variables, the session's settings that differ from those in the configuration file.

    The others are left out, so that the daemon follows later changes to that file.
    """
    config = replace(session.config, password_file=lasting_password_file(session.config))
    from_file = Config.from_settings(settings.saved(config.home), home=config.home).environment()
    return {name: value for name, value in config.environment().items() if value != from_file[name]}

"""Defaults that a person keeps in a file: each stands for an environment variable that many commands read.

An option on the command line wins over the environment, the environment over the file, the file over what is built in.
"""

from __future__ import annotations

import os
import sys
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from hydra_node.errors import HydraError
from hydra_node.logs import LEVELS

MAX_FILE = 64 * 1024


class InvalidConfigError(HydraError):
    """The configuration file, or a value for it, cannot be used."""


def _text(value: str) -> str:
    return value


def _path(value: str) -> str:
    """Whole, because commands run in any folder."""
    return str(Path(value).expanduser().absolute())


def _gas_price(value: str) -> str:
    from hydra_node.chain.amounts import parse_gas_price

    parse_gas_price(value)
    return value


def _place(value: str) -> str:
    from hydra_node.host import parse_listen

    parse_listen(value)
    return value


def _addresses(value: str) -> str:
    from hydra_node.p2p.address import PeerAddress

    return " ".join(str(PeerAddress.parse(each)) for each in value.split())


def _megabytes(value: str) -> str:
    try:
        known = 0 < float(value) < float("inf")
    except ValueError:
        known = False
    if not known:
        raise InvalidConfigError(f"{value!r} is no limit", expected="a number of megabytes a second, such as 2.5")
    return value


def _log_level(value: str) -> str:
    if value not in LEVELS:
        raise InvalidConfigError(f"{value[:80]!r} is no level of logging", expected=f"one of {', '.join(LEVELS)}")
    return value


@dataclass(frozen=True, slots=True)
class Setting:
    """A default: the variable that it stands for, what it means, and what makes a given text fit, or refuses it."""

    variable: str
    meaning: str
    checked: Callable[[str], str] = _text


SETTINGS: Mapping[str, Setting] = {
    "wallet": Setting("HYDRA_WALLET", "name of the wallet to use"),
    "password_file": Setting("HYDRA_PASSWORD_FILE", "file with the wallet's password", _path),
    "keystore": Setting("HYDRA_KEYSTORE", "folder of encrypted keys", _path),
    "rpc": Setting("HYDRA_RPC", "URL of the chain's JSON-RPC, or several separated by commas"),
    "deployment": Setting("HYDRA_DEPLOYMENT", "deployment file of the chain", _path),
    "bootstrap": Setting("HYDRA_BOOTSTRAP", "addresses of peers to start from, separated by spaces", _addresses),
    "listen": Setting("HYDRA_LISTEN", "HOST:PORT where nodes listen for peers; port 0: any", _place),
    "data_dir": Setting("HYDRA_DATA_DIR", "where a node keeps blocks and state", _path),
    "upload_limit": Setting("HYDRA_UPLOAD_LIMIT", "most megabytes of blocks sent to peers in a second", _megabytes),
    "max_fee": Setting("HYDRA_MAX_FEE", 'most to offer for a unit of gas, such as "30 gwei"', _gas_price),
    "web": Setting("HYDRA_WEB", "HOST:PORT of the dashboard", _place),
    "log": Setting("HYDRA_LOG", "least serious lines to log: debug, info, warning or error", _log_level),
}


def config_file() -> Path:
    """In HYDRA_HOME if that is set, else where the platform keeps configuration."""
    if home := os.environ.get("HYDRA_HOME"):
        return Path(home) / "config.toml"
    if sys.platform == "win32":
        return Path(os.environ.get("APPDATA", str(Path.home()))) / "hydra" / "config.toml"
    return Path(os.environ.get("XDG_CONFIG_HOME", str(Path.home() / ".config"))) / "hydra" / "config.toml"


def stored() -> dict[str, str]:
    """What the file says; nothing where there is none. Raises InvalidConfigError."""
    path = config_file()
    try:
        with path.open("rb") as file:
            found = tomllib.loads(file.read(MAX_FILE).decode())
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise InvalidConfigError(f"{path} cannot be read ({error})", remedy="correct it, or delete it") from None
    for name, value in found.items():
        require(name)
        if not isinstance(value, str):
            raise InvalidConfigError(f"{name} in {path} is no text", remedy=f"hydra-node config set {name} VALUE")
    return found


def require(name: str) -> Setting:
    """The setting of that name. Raises InvalidConfigError."""
    if name not in SETTINGS:
        raise InvalidConfigError(f"there is no setting {name[:80]!r}", expected=f"one of {', '.join(SETTINGS)}")
    return SETTINGS[name]


def store(name: str, value: str | None) -> str | None:
    """Keep a value, or forget it with None; what was kept. Comments in the file stay. Raises InvalidConfigError and others."""
    import tomlkit

    from hydra_node.chain.files import private_directory, write_private

    checked = None if value is None else require(name).checked(value)
    require(name)
    stored()
    path = config_file()
    document = tomlkit.parse(path.read_text(encoding="utf-8")) if path.exists() else tomlkit.document()
    if checked is None:
        document.pop(name, None)
    else:
        document[name] = checked
    private_directory(path.parent)
    write_private(path, tomlkit.dumps(document).encode())
    return checked


def log_level() -> str:
    """From which level on lines are logged. Raises InvalidConfigError."""
    return _log_level(os.environ.get("HYDRA_LOG") or "warning")


def apply() -> None:
    """Make the file's values the defaults of this process and those it starts. Raises InvalidConfigError."""
    for name, value in stored().items():
        os.environ.setdefault(SETTINGS[name].variable, value)

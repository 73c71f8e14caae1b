"""The configuration file. Each setting is a default for one environment variable.

Precedence, highest first: command-line option, environment variable, configuration file, built-in default.
"""

from __future__ import annotations

import os
import sys
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from hydra_node.chain.amounts import parse_gas_price
from hydra_node.errors import HydraError
from hydra_node.system.logs import LEVELS

MAX_FILE_BYTES = 64 * 1024


class InvalidConfigError(HydraError):
    """Invalid configuration file or setting value."""


def _path(value: str) -> str:
    """Make the path absolute, because commands can run in any directory."""
    return str(Path(value).expanduser().absolute())


def _existing_file(value: str) -> str:
    path = Path(_path(value))
    if not path.exists() or path.is_dir():
        raise InvalidConfigError(f"there is no file {path}", remedy="check the path")
    return str(path)


def _deployment(value: str) -> str:
    from hydra_node.chain.deployment import Deployment

    path = _existing_file(value)
    Deployment.load(Path(path))
    return path


def _gas_price(value: str) -> str:
    parse_gas_price(value)
    return value


def _host_port(value: str) -> str:
    from hydra_node.p2p.host import parse_listen

    parse_listen(value)
    return value


def _addresses(value: str) -> str:
    from hydra_node.p2p.address import PeerAddress

    return " ".join(str(PeerAddress.parse(each)) for each in value.split())


def _ipfs_api(value: str) -> str:
    from hydra_node.ipfs.kubo.client import check_api_address

    return check_api_address(value)


def _megabytes(value: str) -> str:
    try:
        valid = 0 < float(value) < float("inf")
    except ValueError:
        valid = False
    if not valid:
        raise InvalidConfigError(f"invalid rate limit {value!r}", expected="a positive number of MB/s, such as 2.5")
    return value


def _log_level(value: str) -> str:
    if value not in LEVELS:
        raise InvalidConfigError(f"invalid log level {value[:80]!r}", expected=f"one of {', '.join(LEVELS)}")
    return value


@dataclass(frozen=True, slots=True)
class Setting:
    """A setting's environment variable, its description, and a function that validates and normalizes its value."""

    variable: str
    description: str
    validate: Callable[[str], str] = str


SETTINGS: Mapping[str, Setting] = {
    "wallet": Setting("HYDRA_WALLET", "wallet name"),
    "password_file": Setting("HYDRA_PASSWORD_FILE", "file with the wallet password", _existing_file),
    "keystore": Setting("HYDRA_KEYSTORE", "wallet keystore directory", _path),
    "rpc": Setting("HYDRA_RPC", "JSON-RPC endpoint URL, or a comma-separated list"),
    "drand": Setting("HYDRA_DRAND", "URLs of drand relays, each up to the chain hash"),
    "deployment": Setting("HYDRA_DEPLOYMENT", "file with the contract addresses", _deployment),
    "bootstrap": Setting("HYDRA_BOOTSTRAP", "space-separated multiaddrs of bootstrap peers", _addresses),
    "listen": Setting("HYDRA_LISTEN", "HOST:PORT to listen on for peers; port 0 picks a free port", _host_port),
    "data_dir": Setting("HYDRA_DATA_DIR", "directory for the node's blocks and state", _path),
    "upload_limit": Setting("HYDRA_UPLOAD_LIMIT", "maximum upload rate in MB/s", _megabytes),
    "ipfs_api": Setting("HYDRA_IPFS_API", "multiaddr of a Kubo daemon's RPC API to bridge to", _ipfs_api),
    "max_fee": Setting("HYDRA_MAX_FEE", 'maximum fee per gas, such as "30 gwei"', _gas_price),
    "web": Setting("HYDRA_WEB", "HOST:PORT of the dashboard", _host_port),
    "log": Setting("HYDRA_LOG", "log level: debug, info, warning or error", _log_level),
}


def config_file() -> Path:
    """Return the path of config.toml: in HYDRA_HOME if set, otherwise in the platform's configuration directory."""
    if home := os.environ.get("HYDRA_HOME"):
        return Path(home) / "config.toml"
    if sys.platform == "win32":
        return Path(os.environ.get("APPDATA", str(Path.home()))) / "hydra" / "config.toml"
    return Path(os.environ.get("XDG_CONFIG_HOME", str(Path.home() / ".config"))) / "hydra" / "config.toml"


def load() -> dict[str, str]:
    """Return the settings in the configuration file, or {} if it does not exist. Raises InvalidConfigError."""
    path = config_file()
    try:
        with path.open("rb") as file:
            found = tomllib.loads(file.read(MAX_FILE_BYTES).decode())
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise InvalidConfigError(f"cannot parse {path} ({error})", remedy="fix or delete the file") from None
    for name, value in found.items():
        require(name)
        if not isinstance(value, str):
            raise InvalidConfigError(f"{name} in {path} must be a string", remedy="quote its value in the file")
    return found


def require(name: str) -> Setting:
    """Look up a setting by name. Raises InvalidConfigError."""
    if name not in SETTINGS:
        raise InvalidConfigError(f"unknown setting {name[:80]!r}", expected=f"one of {', '.join(SETTINGS)}")
    return SETTINGS[name]


def save(name: str, value: str | None) -> str | None:
    """Save a setting (None removes it), preserving comments, and return the normalized value. Raises HydraError."""
    return update({name: value})[name]


def update(values: Mapping[str, str | None]) -> dict[str, str | None]:
    """Save several settings atomically, like `save`."""
    import tomlkit

    from hydra_node.chain.files import private_directory, write_private

    known = {name: require(name) for name in values}
    checked = {name: None if value is None else known[name].validate(value) for name, value in values.items()}
    load()
    path = config_file()
    document = tomlkit.parse(path.read_text(encoding="utf-8")) if path.exists() else tomlkit.document()
    for name, value in checked.items():
        if value is None:
            document.pop(name, None)
        else:
            document[name] = value
    private_directory(path.parent)
    write_private(path, tomlkit.dumps(document).encode())
    return checked


def log_level() -> str:
    """Return the configured log level. Raises InvalidConfigError."""
    return _log_level(os.environ.get("HYDRA_LOG") or "warning")


def apply() -> None:
    """Export the file's settings to environment variables that are not already set. Raises InvalidConfigError."""
    for name, value in load().items():
        os.environ.setdefault(SETTINGS[name].variable, value)

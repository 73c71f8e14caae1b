"""The configuration file. Each setting is a default for one environment variable.

Precedence, highest first: command-line option, environment variable, configuration file, built-in default.
"""

import os
import sys
import tomllib
from collections.abc import Mapping
from pathlib import Path

import tomlkit

from hydra_node.errors import HydraError
from hydra_node.system.filesystem import private_directory, write_private
from hydra_node.system.logs import LEVELS

MAX_FILE_BYTES = 64 * 1024
SETTINGS = {
    "wallet": "wallet name",
    "password_file": "file with the wallet password",
    "keystore": "wallet keystore directory",
    "rpc": "JSON-RPC endpoint URL, or a comma-separated list",
    "drand": "URLs of drand relays, each up to the chain hash",
    "deployment": "file with the contract addresses",
    "bootstrap": "space-separated multiaddrs of bootstrap peers",
    "listen": "HOST:PORT to listen on for peers; port 0 picks a free port",
    "data_dir": "directory for the node's blocks and state",
    "upload_limit": "maximum upload rate in MB/s",
    "ipfs_api": "multiaddr of a Kubo daemon's RPC API to bridge to",
    "max_fee": 'maximum fee per gas, such as "30 gwei"',
    "web": "HOST:PORT of the dashboard",
    "log": "log level: debug, info, warning or error",
}


class InvalidConfigError(HydraError):
    """Invalid configuration file or setting value."""


def check_log_level(value: str) -> str:
    """Return `value` if it names a log level. Raises InvalidConfigError."""
    if value not in LEVELS:
        raise InvalidConfigError(f"invalid log level {value[:80]!r}", expected=f"one of {', '.join(LEVELS)}")
    return value


def home() -> Path:
    """Return the root directory for keys and state: HYDRA_HOME, or the platform's data directory."""
    if os.environ.get("HYDRA_HOME"):
        return Path(os.environ["HYDRA_HOME"])
    if sys.platform == "win32":
        return Path(os.environ.get("LOCALAPPDATA", str(Path.home()))) / "hydra"
    return Path(os.environ.get("XDG_DATA_HOME", str(Path.home() / ".local" / "share"))) / "hydra"


def default_devnet() -> Path:
    return home() / "devnet"


def config_file() -> Path:
    """Return the path of config.toml: in HYDRA_HOME if set, otherwise in the platform's configuration directory."""
    if os.environ.get("HYDRA_HOME"):
        return home() / "config.toml"
    if sys.platform == "win32":
        return Path(os.environ.get("APPDATA", str(Path.home()))) / "hydra" / "config.toml"
    return Path(os.environ.get("XDG_CONFIG_HOME", str(Path.home() / ".config"))) / "hydra" / "config.toml"


def load() -> dict[str, str]:
    """Return the settings in the configuration file, or {} if it does not exist. Raises InvalidConfigError."""
    path = config_file()
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
        if len(content) > MAX_FILE_BYTES:
            raise ValueError(f"it has more than {MAX_FILE_BYTES:,} bytes")
        found = tomllib.loads(content.decode())
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise InvalidConfigError(f"cannot parse {path} ({error})", remedy="fix or delete the file") from None
    for name, value in found.items():
        if not isinstance(value, str):
            raise InvalidConfigError(f"{name} in {path} must be a string", remedy="quote its value in the file")
    return found


def variable_of(name: str) -> str:
    """Return the environment variable of a setting. Raises InvalidConfigError if there is no such setting."""
    if name not in SETTINGS:
        raise InvalidConfigError(f"unknown setting {name[:80]!r}", expected=f"one of {', '.join(SETTINGS)}")
    return f"HYDRA_{name.upper()}"


def update(values: Mapping[str, str | None]) -> None:
    """Save settings atomically, keeping the file's comments. None removes a setting."""
    path = config_file()
    document = tomlkit.parse(path.read_text(encoding="utf-8")) if path.exists() else tomlkit.document()
    for name, value in values.items():
        if value is None:
            document.pop(name, None)
        else:
            document[name] = value
    private_directory(path.parent)
    write_private(path, tomlkit.dumps(document).encode())


def apply() -> None:
    """Export the file's settings to environment variables that are not already set. Raises InvalidConfigError."""
    for name, value in load().items():
        os.environ.setdefault(variable_of(name), value)

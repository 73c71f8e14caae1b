"""A client's settings, and the environment variables and the file from which `Config.load` reads them."""

import os
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Self

import platformdirs
import tomlkit

from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.session.limits import Limits
from hydra_node.system import filesystem, terminal
from hydra_node.system.logs import LEVELS
from hydra_node.system.options import options_of

STANDARD_INPUT = Path("-")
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
    **{name: option.help for name, option in options_of(Limits).items()},
    "ipfs_api": "multiaddr of a Kubo daemon's RPC API to bridge to",
    "max_fee": 'maximum fee of one transaction; by default "0.02 ETH"',
    "moderation": "folder of the model that checks a campaign's texts for hate speech, or none",
    "web": "HOST:PORT of the dashboard",
    "log": "log level: debug, info, warning or error",
}
PATH_SETTINGS = ("password_file", "keystore", "deployment", "data_dir")


class InvalidConfigError(HydraError):
    """Invalid configuration file or setting value."""


def check_log_level(value: str) -> str:
    """Return `value` if it names a log level. Raises InvalidConfigError."""
    if value not in LEVELS:
        raise InvalidConfigError(f"invalid log level {value[:80]!r}", expected=f"one of {', '.join(LEVELS)}")
    return value


@dataclass(frozen=True, kw_only=True)
class Config:
    """Where a client finds its wallet, its chain and its peers.

    `Config.load()` gives what the command line would use. `Config(home=...)` uses only its arguments. Without `rpc`,
    `deployment` and `bootstrap`, either one refers to the devnet in `home`. Paths may be given as strings.

    Attributes:
        home: The directory for keys and state. Clients that use one wallet must share it.
        wallet: The wallet's name. Default: the only one in the keystore, or else "me".
        password_file: A file with the wallet's password.
        keystore: The directory of the wallets. Default: `home/keystore`.
        rpc: The chain's JSON-RPC URL, or several separated by commas.
        drand: URLs of drand relays. Default: the public ones.
        deployment: The file with the contracts' addresses.
        bootstrap: Multiaddrs of bootstrap peers.
        listen: HOST:PORT for peers. Default: loopback if all peers are local.
        announce: A public IP address to publish on chain for good, which needs stake and a port in `listen`.
        data_dir: The directory for the node's blocks and state. Default: `home/nodes/WALLET`. A network that was
            joined by a link uses a subdirectory of its own.
        upload_limit: The most that the node sends, in MB/s.
        ipfs_api: The multiaddr of a Kubo daemon's RPC API to bridge to.
        max_fee: The most that one transaction may cost. Default: "0.02 ETH". Votes and reveals may cost ten times that.
        moderation: A folder with a copy of the model that checks a campaign's texts for hate speech, or "none" to do
            without that check. Default: the model is downloaded.
    """

    home: Path
    wallet: str = ""
    password_file: Path | None = None
    keystore: Path | None = None
    rpc: str = field(default="", repr=False)  # it may contain an API key
    drand: Sequence[str] = ()
    deployment: Path | None = None
    bootstrap: Sequence[str] = ()
    listen: str = ""
    announce: str = ""
    data_dir: Path | None = None
    upload_limit: float | None = None
    ipfs_api: str = ""
    max_fee: str = ""
    moderation: str = ""

    def __post_init__(self) -> None:
        for name in ("home", *PATH_SETTINGS):
            path = getattr(self, name)
            if path and Path(path) != STANDARD_INPUT:  # a notebook may change its directory while the client lives
                object.__setattr__(self, name, Path(path).expanduser().absolute())
        for name in ("drand", "bootstrap"):
            if isinstance(getattr(self, name), str):
                object.__setattr__(self, name, tuple(getattr(self, name).replace(",", " ").split()))
        if self.upload_limit is not None:
            object.__setattr__(self, "upload_limit", parse_limit("upload_limit", str(self.upload_limit)))

    @classmethod
    def load(cls, **given: Any) -> Self:
        """Return the configuration that a command would use now.

        Each setting comes from the first of: the arguments, its environment variable, and the configuration file.

        Args:
            **given: Attributes of `Config`. With `home`, the configuration file is the one in that directory.

        Raises:
            InvalidConfigError: The file or a setting is invalid.
        """
        names = {each.name for each in fields(cls)}
        found = {name: value for name, value in current(given.get("home")).items() if value and name in names}
        return cls(**{"home": default_home(), **found, **given})

    def environment(self) -> dict[str, str]:
        """Return the variables from which another process loads this configuration, whatever its file says."""
        variables = {"HYDRA_HOME": str(self.home)}
        for name in SETTINGS.keys() & vars(self).keys():
            value = getattr(self, name) or ""
            variables[variable_of(name)] = " ".join(value) if isinstance(value, list | tuple) else str(value)
        return variables


def parse_limit(name: str, text: str) -> Any:
    """Return the value of a field of `Limits` that is given as text. Raises InvalidConfigError."""
    try:
        return options_of(Limits)[name].parse(text)
    except InvalidOptionError as error:
        raise InvalidConfigError(f"invalid {name} {text[:80]!r}", expected=error.expected) from None


def read_limit(home: Path, name: str) -> Any:
    """Return the current value of one field of `Limits`, even if others are invalid. Raises InvalidConfigError."""
    text = current(home).get(name)
    return parse_limit(name, text) if text else options_of(Limits)[name].default


def default_home() -> Path:
    """Return the root directory for keys and state: HYDRA_HOME, or the platform's data directory."""
    return Path(os.environ.get("HYDRA_HOME") or platformdirs.user_data_path("hydra", appauthor=False))


def config_file(home: Path | str | None = None) -> Path:
    """Return the path of config.toml: in `home` or HYDRA_HOME, or else in the platform's configuration directory."""
    folder = Path(home or default_home()).expanduser()
    # A child process is told its home even if that is the default one, and must find the same file as its parent.
    if folder == platformdirs.user_data_path("hydra", appauthor=False):
        folder = platformdirs.user_config_path("hydra", appauthor=False)
    return folder / "config.toml"


def current(home: Path | str | None = None) -> dict[str, str]:
    """Return the settings that the environment or the file has. An empty variable hides the file's value."""
    from_variables = {name: os.environ[variable_of(name)] for name in SETTINGS if variable_of(name) in os.environ}
    return saved(home) | from_variables


def saved(home: Path | str | None = None) -> dict[str, str]:
    """Return the settings in the configuration file, or {} if it does not exist. Raises InvalidConfigError."""
    path = config_file(home)
    try:
        with filesystem.open_shared(path) as file:
            content = file.read(MAX_FILE_BYTES + 1)
        if len(content) > MAX_FILE_BYTES:
            raise ValueError(f"it has more than {MAX_FILE_BYTES:,} bytes")
        found = tomllib.loads(content.decode(terminal.encoding_of(content)))
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise InvalidConfigError(f"cannot parse {path} ({error})", remedy="fix or delete the file") from None
    for name, value in found.items():
        variable_of(name)
        if not isinstance(value, str):
            raise InvalidConfigError(f"{name} in {path} must be a string", remedy="quote its value in the file")
    return found


def variable_of(name: str) -> str:
    """Return the environment variable of a setting. Raises InvalidConfigError if there is no such setting."""
    if name not in SETTINGS:
        raise InvalidConfigError(f"unknown setting {name[:80]!r}", expected=f"one of {', '.join(SETTINGS)}")
    return f"HYDRA_{name.upper()}"


def update(values: Mapping[str, str | None], home: Path | None = None) -> None:
    """Save settings atomically, keeping the file's comments. None removes a setting."""
    path = config_file(home)
    content = filesystem.read_shared(path) if path.exists() else b""
    document = tomlkit.parse(content.decode(terminal.encoding_of(content)))
    for name, value in values.items():
        if value is None:
            document.pop(name, None)
        else:
            document[name] = value
    filesystem.private_directory(path.parent)
    filesystem.write_private(path, tomlkit.dumps(document).encode())

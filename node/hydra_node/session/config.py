"""A client's settings, and the environment variables and the file from which `Config.load` reads them."""

import os
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, Literal, Self

import platformdirs

from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.session.limits import Limits, Priority
from hydra_node.system import filesystem, priority, terminal
from hydra_node.system.options import COMMON, NO_FLAG, Flag, Options, options_of
from hydra_node.system.sandbox import device_names

STANDARD_INPUT = Path("-")
MAX_FILE_BYTES = 64 * 1024


class InvalidConfigError(HydraError):
    """Invalid configuration file or setting value."""


@dataclass(frozen=True, kw_only=True)
class Config(Options):
    """Where a client finds its wallet, its chain and its peers.

    `Config.load()` gives what the command line would use. `Config(home=...)` uses only its arguments. Without `rpc`,
    `deployment` and `bootstrap`, either one refers to the devnet in `home`. Paths may be given as strings.
    """

    home: Annotated[Path, NO_FLAG]
    """Directory for keys and state. Clients that use one wallet must share it."""
    wallet: Annotated[str, Flag("--wallet -w")] = ""
    """Name of the wallet. Default: the only one, or else "me"."""
    password_file: Path | None = None
    """File with the wallet's password."""
    keystore: Annotated[Path | None, NO_FLAG] = None
    """Directory of the wallets. Default: "keystore" in Hydra's home."""
    rpc: str = field(default="", repr=False)  # it may contain an API key
    """JSON-RPC URL of the chain, or several separated by commas. Default: the devnet's."""
    drand: Annotated[Sequence[str], NO_FLAG] = ()
    """URLs of relays of drand, the source of random numbers, each ending in its chain hash. Default: the public ones.
    """
    deployment: Path | None = None
    """File with the contracts' addresses. Default: the devnet's."""
    bootstrap: Sequence[str] = ()
    """Multiaddrs of bootstrap peers, separated by spaces."""
    listen: str = ""
    """HOST:PORT for peers; port 0 picks a free one. Default: loopback if all peers are local."""
    announce: Annotated[str, COMMON] = ""
    """Public IP address to publish permanently on chain, so that peers find this node. Needs stake and a `listen` port.
    """
    data_dir: Path | None = None
    """Directory for the node's blocks and state. Default: "nodes/WALLET" in Hydra's home.

    A network that was joined by a link uses a subdirectory of its own.
    """
    ipfs_api: Annotated[str, NO_FLAG] = ""
    """Multiaddr of a Kubo daemon's RPC API, through which you publish to IPFS and name data in it."""
    max_fee: Annotated[str, NO_FLAG] = ""
    """Maximum gas fee of one transaction. Urgent ones, such as votes, may cost ten times that. Default: "0.02 ETH"."""
    moderation: Annotated[str, NO_FLAG] = ""
    """Folder of the model that checks a campaign's texts for hate speech, or "none". Default: it is downloaded."""

    def __post_init__(self) -> None:
        super().__post_init__()
        for name, value in vars(self).items():
            if isinstance(value, Path) and value != STANDARD_INPUT:
                # A notebook may change its directory while the client lives.
                object.__setattr__(self, name, value.expanduser().absolute())
            elif isinstance(value, tuple):  # a setting holds all items in one text
                object.__setattr__(self, name, tuple(" ".join(value).replace(",", " ").split()))

    @classmethod
    def load(cls, **given: Any) -> Self:
        """Return the configuration that a command would use now.

        Each setting comes from the first of: the arguments, its environment variable, and the configuration file.

        Args:
            **given: Attributes of `Config`. With `home`, the configuration file is the one in that directory.

        Raises:
            InvalidConfigError: The file or a setting is invalid.
        """
        return cls.from_settings(current(given.get("home")), **given)

    @classmethod
    def from_settings(cls, texts: Mapping[str, str], **given: Any) -> Self:
        """Build a configuration from settings that are given as `texts` by name, and from the attributes in `given`.

        Unlike `load`, this reads neither the environment nor the configuration file.
        """
        names = options_of(cls).keys() - given.keys()
        found = {name: parse_setting(name, text) for name, text in texts.items() if text and name in names}
        return cls(**{"home": default_home(), **found, **given})

    def environment(self) -> dict[str, str]:
        """Return the environment variables that give a child process this same configuration, overriding its file."""
        variables = {"HYDRA_HOME": str(self.home)}
        for name in SETTINGS.keys() & vars(self).keys():
            value = getattr(self, name) or ""
            variables[variable_of(name)] = " ".join(value) if isinstance(value, tuple) else str(value)
        return variables


@dataclass(frozen=True, kw_only=True)
class _CommandLineSettings(Options):
    log: Literal["debug", "info", "warning", "error"] = "warning"
    """Log level: debug, info, warning or error."""


SETTINGS = {
    name: option
    for owner in (Config, Limits, _CommandLineSettings)
    for name, option in options_of(owner).items()
    if name not in ("home", "announce")  # the file lies in the home, and every command would publish a saved address
}
"""The options that the configuration file and the environment can set, by name."""


def parse_setting(name: str, text: str) -> Any:
    """Convert the text of the setting `name`, as in the configuration file, to its value. Raises InvalidConfigError."""
    try:
        if name == "device":  # which is any text to its annotation
            device_names.split(text)
        return SETTINGS[name].parse(text)
    except InvalidOptionError as error:
        raise InvalidConfigError(f"invalid {name} {text[:80]!r}", expected=error.expected) from None


def read_setting(home: Path, name: str) -> Any:
    """Return one setting's current value from the environment, the file in `home`, or its default.

    Invalid values of other settings do not matter. Raises InvalidConfigError.
    """
    text = current(home).get(name)
    return parse_setting(name, text) if text else SETTINGS[name].default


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
    """Return the texts of all settings that are set, by name. An environment variable overrides the configuration file.

    That holds for an empty variable too, which thus restores the default.
    """
    from_variables = {name: os.environ[variable_of(name)] for name in SETTINGS if variable_of(name) in os.environ}
    return saved(home) | from_variables


def saved(home: Path | str | None = None) -> dict[str, str]:
    """Return the texts of the settings in the configuration file, or {} if there is none. Raises InvalidConfigError."""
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
    found.pop("web", None)  # a file of 0.5 may have this setting, which is now the option `--web`
    for name, value in found.items():
        variable_of(name)
        if not isinstance(value, str):
            raise InvalidConfigError(f"{name} in {path} must be a string", remedy="quote its value in the file")
    return found


def variable_of(name: str) -> str:
    """Return the name of a setting's environment variable, such as HYDRA_RPC. Raises InvalidConfigError if unknown."""
    if name not in SETTINGS:
        raise InvalidConfigError(f"unknown setting {name[:80]!r}", expected=f"one of {', '.join(SETTINGS)}")
    return f"HYDRA_{name.upper()}"


def update(values: Mapping[str, str | None], home: Path | None = None) -> None:
    """Write settings to the configuration file atomically, keeping its comments. The value None removes a setting."""
    import tomlkit  # which a command that only reads the settings should not wait for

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


@dataclass(frozen=True)
class LimitSource:
    """Reads a trainer's current resource limits, which the owner may change in the settings while the trainer runs.

    Attributes:
        home: The directory whose configuration file applies.
        arguments: Limits that override the settings, by name. Those that are None are ignored.
        defaults: The limits that apply where neither an argument nor a setting is given.
    """

    home: Path
    arguments: Mapping[str, Any] = field(default_factory=dict)
    defaults: Limits = field(default_factory=Limits)

    def read(self) -> Limits:
        """Read the settings again, and return the resource limits that hold now. Raises InvalidConfigError."""
        texts = current(self.home)
        settings = {name: parse_setting(name, texts[name]) for name in options_of(Limits) if texts.get(name)}
        arguments = {name: value for name, value in self.arguments.items() if value is not None}
        return replace(self.defaults, **(settings | arguments))


def apply_priority(home: Path) -> None:
    """Lower this process's CPU and disk priority, unless the setting `priority` is "normal".

    This affects the whole process, so call it only in one that does nothing but train.
    """
    if LimitSource(home).read().priority is Priority.LOW:
        priority.lower()

"""The URL with which a member reaches a hosted network: `hosted://KEY:SECRET@HOST:PORT`.

KEY is the host's Ed25519 peer key, in hex. It selects both the only server that may answer and the account that signs.
If those were two settings, a stale or overridden one could hand one network's signatures to another network's host.
SECRET admits the member, like an API key. A host may have several addresses, which are joined by "+".
That of its HTTPS proxy, through which members connect by WebSocket, is written `wss:HOST:PORT`.
"""

import re
from dataclasses import dataclass, field

from hydra_node.errors import HydraError

SCHEME = "hosted"
MAX_ADDRESSES = 4
PROXY_PREFIX = "wss:"
_ADDRESS = rf"(?:{PROXY_PREFIX})?(?:[a-z0-9._-]{{1,180}}|\[[0-9a-f:.]{{2,45}}\]):[0-9]{{1,5}}"
ADDRESSES_PATTERN = rf"{_ADDRESS}(?:\+{_ADDRESS}){{0,{MAX_ADDRESSES - 1}}}"
_URL = re.compile(rf"{SCHEME}://([0-9a-f]{{64}}):([0-9a-f]{{64}})@({ADDRESSES_PATTERN})")
_LABEL_BYTES = 10  # too many for another key to match, and few enough for paths on Windows


@dataclass(frozen=True, slots=True)
class HostAccess:
    """What a member needs to connect to its host.

    Attributes:
        host_key: The host's 32-byte public key.
        secret: The 32-byte private key of the member. The host knows the member by the public one.
        addresses: Each HOST:PORT or wss:HOST:PORT at which the host may answer, in the order in which to try them.
    """

    host_key: bytes
    secret: bytes = field(repr=False)
    addresses: tuple[str, ...]

    @property
    def proxy(self) -> str:
        """The HOST:PORT of the host's HTTPS proxy, or "" if it has none."""
        return next((each.removeprefix(PROXY_PREFIX) for each in self.addresses if is_proxy(each)), "")

    @property
    def url(self) -> str:
        """The value of the `rpc` setting. It includes the secret, so never print it."""
        return f"{SCHEME}://{self.host_key.hex()}:{self.secret.hex()}@{'+'.join(self.addresses)}"


def access_in(urls: str) -> HostAccess | None:
    """Return the parts of a hosted network's `rpc` setting, or None if the setting names ordinary endpoints.

    Raises:
        HydraError: A hosted URL is malformed, or listed with another endpoint, which would receive its signatures.
    """
    if f"{SCHEME}://" not in urls:
        return None
    match = _URL.fullmatch(urls.strip())
    if match is None:
        raise HydraError(
            "invalid URL of a hosted network",
            expected=f"{SCHEME}://KEY:SECRET@HOST:PORT, and no other endpoint",
            remedy="run: hydra-node join LINK --replace",
        )
    return HostAccess(bytes.fromhex(match[1]), bytes.fromhex(match[2]), tuple(match[3].split("+")))


def key_in(urls: str) -> bytes | None:
    """Return the host's public key in an `rpc` setting, if it has one. Raises like `access_in`."""
    access = access_in(urls)
    return access.host_key if access else None


def without_secret(text: str) -> str:
    """Return a text in which the secret of a hosted URL is hidden."""
    return _URL.sub(rf"{SCHEME}://\1:SECRET@\3", text)


def is_proxy(address: str) -> bool:
    """Return whether one of a host's addresses is that of its HTTPS proxy."""
    return address.startswith(PROXY_PREFIX) and ":" in address.removeprefix(PROXY_PREFIX)  # "wss" can be a name too


def split_address(address: str) -> tuple[str, int]:
    """Return the name or IP address, without brackets, and the port of a HOST:PORT in a URL."""
    host, _, port = address.rpartition(":")
    return host.removeprefix(PROXY_PREFIX).strip("[]"), int(port)


def join_address(host: str, port: int) -> str:
    """Return HOST:PORT for a URL."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def label_of(host_key: bytes) -> str:
    """Return a hosted network's name in file names."""
    return f"host-{host_key[:_LABEL_BYTES].hex()}"

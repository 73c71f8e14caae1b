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
    """What a member needs in order to connect to a hosted network: the host's key and addresses, and its own secret.

    Attributes:
        host_key: The host's 32-byte public key.
        secret: The member's 32-byte private key. The host knows the member by the public one.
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
        """The `hosted://` URL to save as the `rpc` setting. It includes the member's secret, so never print it."""
        return f"{SCHEME}://{self.host_key.hex()}:{self.secret.hex()}@{'+'.join(self.addresses)}"


def access_in(urls: str) -> HostAccess | None:
    """Parse an `rpc` setting as the `hosted://` URL of a hosted network, or return None if it names ordinary endpoints.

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
    """Return the host's public key if the `rpc` setting `urls` names a hosted network, and otherwise None.

    Raises:
        HydraError: A hosted URL is malformed.
    """
    access = access_in(urls)
    return access.host_key if access else None


def without_secret(text: str) -> str:
    """Return `text` with the member's secret in any `hosted://` URL replaced by "SECRET", for printing."""
    return _URL.sub(rf"{SCHEME}://\1:SECRET@\3", text)


def is_proxy(address: str) -> bool:
    """Return whether an address of a host has the form `wss:HOST:PORT`, for a WebSocket through an HTTPS proxy."""
    return address.startswith(PROXY_PREFIX) and ":" in address.removeprefix(PROXY_PREFIX)  # "wss" can be a name too


def split_address(address: str) -> tuple[str, int]:
    """Split an address such as "[::1]:4001" or "wss:example.org:443" into its bare host and its port."""
    host, _, port = address.rpartition(":")
    return host.removeprefix(PROXY_PREFIX).strip("[]"), int(port)


def join_address(host: str, port: int) -> str:
    """Format a host name or IP address and a port as HOST:PORT, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def label_of(host_key: bytes) -> str:
    """Return a short name for a hosted network, derived from its host's public key, for use in file names."""
    return f"host-{host_key[:_LABEL_BYTES].hex()}"

"""The URL of a hosted network, whose chain runs on one machine: `hosted://KEY@HOST:PORT`.

KEY is the host's Ed25519 peer key, in hex. It selects both the only server that may answer and the account that signs.
If those were two settings, a stale or overridden one could hand one network's signatures to another network's host.
"""

import re

from hydra_node.errors import HydraError

SCHEME = "hosted"
URL_PATTERN = rf"{SCHEME}://([0-9a-f]{{64}})@(?:[A-Za-z0-9.-]{{1,253}}|\[[0-9A-Fa-f:.]{{2,45}}\]):[0-9]{{1,5}}"
_LABEL_BYTES = 10  # too many for another key to match, and few enough for paths on Windows


def url_of(host_key: bytes, address: str) -> str:
    """Return the URL of the host with this public key, which listens at the HOST:PORT `address`."""
    return f"{SCHEME}://{host_key.hex()}@{address}"


def key_in(urls: str) -> bytes | None:
    """Return the host's public key in an `rpc` setting, or None if the setting names ordinary endpoints.

    Raises:
        HydraError: A hosted URL is malformed, or listed with another endpoint, which would receive its signatures.
    """
    if f"{SCHEME}://" not in urls:
        return None
    match = re.fullmatch(URL_PATTERN, urls.strip())
    if match is None:
        raise HydraError(
            "invalid URL of a hosted network",
            expected=f"{SCHEME}://KEY@HOST:PORT, and no other endpoint",
            remedy="run: hydra-node join LINK --replace",
        )
    return bytes.fromhex(match[1])


def label_of(host_key: bytes) -> str:
    """Return a hosted network's name in file names."""
    return f"host-{host_key[:_LABEL_BYTES].hex()}"

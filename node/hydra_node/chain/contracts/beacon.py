"""Seeds that nobody can choose: rounds of drand, fetched from untrusted relays and verified by `DrandBeacon`.

A deployment without that contract is a devnet, and uses block hashes.
"""

import asyncio
import ssl
from concurrent.futures import ThreadPoolExecutor

import aiohttp
import msgspec
from requests.utils import DEFAULT_CA_BUNDLE_PATH

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import DrawRequested
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.generated import DrandBeacon
from hydra_node.errors import HydraError

_EVMNET = "04f1e9062b8a81f848fded9c12306733282b2727ecced50032187751166ec8c3"
_PUBLIC_RELAYS = [f"https://{host}.drand.sh/{_EVMNET}" for host in ("api", "api2", "api3")]
_TIMEOUT = 5.0
_MAX_ANSWER_BYTES = 4096


class SeedUnavailableError(HydraError):
    """No relay has served a valid signature of a drand round."""


class _Answer(msgspec.Struct):
    signature: str


def seed_time(client: ChainClient, event: ContractEvent) -> int:
    """Return the chain time from which the seed that follows an event can be known."""
    beacon = _drand(client)
    if beacon is None:
        return 0
    return beacon.genesis() + (beacon.round_after(event.timestamp) - 1) * beacon.period()


def seed_after(client: ChainClient, event: ContractEvent) -> bytes:
    """Return 32 bytes that were unknown when `event` occurred, without a transaction. Raises SeedUnavailableError."""
    beacon = _drand(client)
    if beacon is None:
        return event.block_hash
    _, seed = _fetch(client, beacon, beacon.round_after(event.timestamp))
    return seed


def awaits_relay(client: ChainClient, request: DrawRequested) -> bool:
    """Return whether a committee's draw cannot proceed until somebody calls `relay`."""
    beacon = _drand(client)
    return beacon is not None and not any(beacon.seed(request.seed_request))


def relay(client: ChainClient, request: DrawRequested) -> None:
    """Bring the seed of a committee's draw on chain, unless it is there. Raises SeedUnavailableError."""
    beacon = _drand(client)
    if beacon is not None and awaits_relay(client, request):
        signature, _ = _fetch(client, beacon, request.seed_request)
        beacon.relay(request.seed_request, signature)


def check_relays(client: ChainClient) -> str:
    """Say where the seeds come from. Raises SeedUnavailableError if that is drand, and no relay serves its network."""
    beacon = _drand(client)
    if beacon is None:
        return "block hashes, which are safe only on a devnet"
    _fetch(client, beacon, 1)
    return "a relay serves valid rounds of drand"


def _drand(client: ChainClient) -> DrandBeacon | None:
    address = client.deployment.addresses.get(DrandBeacon.NAME)
    return DrandBeacon(client.rpc, address, client.sender) if address else None


def _fetch(client: ChainClient, beacon: DrandBeacon, number: int) -> tuple[bytes, bytes]:
    """Return a round's signature and seed, from the first relay that tells the truth."""
    failures = set()
    for url in client.drand_relays or _PUBLIC_RELAYS:
        try:
            answer = msgspec.json.decode(_download(f"{url.rstrip('/')}/public/{number}"), type=_Answer)
            signature = bytes.fromhex(answer.signature)
            return signature, beacon.verify(number, signature)
        except (OSError, aiohttp.ClientError):
            failures.add("no answer")
        except (ValueError, msgspec.DecodeError, RecursionError, RevertedError):
            failures.add("an invalid answer")
    raise SeedUnavailableError(
        f"the drand relays gave {' or '.join(sorted(failures))} for round {number}",
        remedy="if this lasts, name other relays with: hydra-node config set drand URL",
    )


def _download(url: str) -> bytes:
    with ThreadPoolExecutor(1) as thread:  # the caller's thread may already run an event loop
        return thread.submit(asyncio.run, _get(url)).result()


async def _get(url: str) -> bytes:
    """Unlike requests, aiohttp limits the time of a whole exchange, including headers that trickle in."""
    tls = ssl.create_default_context()
    if url.startswith("https:"):
        tls.load_verify_locations(DEFAULT_CA_BUNDLE_PATH)  # Python has no certificates of its own on macOS
    body = bytearray()
    async with (
        aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(_TIMEOUT), trust_env=True) as session,
        session.get(url, allow_redirects=False, raise_for_status=True, ssl=tls) as response,
    ):
        async for chunk in response.content.iter_any():
            body += chunk
            if len(body) > _MAX_ANSWER_BYTES:
                raise ValueError("the answer is too long")
    return bytes(body)

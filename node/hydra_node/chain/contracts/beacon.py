"""Random seeds that no participant can choose, with which validators and trainers are drawn for a job.

On a public chain, a seed is a round of the drand randomness beacon. It is downloaded from untrusted HTTP relays, and
verified by the `DrandBeacon` contract. A deployment without that contract uses block hashes.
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
    """A random seed is unavailable, because no relay of the drand beacon served a valid signature for its round."""


class _Answer(msgspec.Struct):
    signature: str


def seed_time(client: ChainClient, event: ContractEvent) -> int:
    """Return the chain time at which the first random seed after `event` is published, or 0 for block hashes."""
    beacon = _drand(client)
    if beacon is None:
        return 0
    return beacon.genesis() + (beacon.round_after(event.timestamp) - 1) * beacon.period()


def seed_after(client: ChainClient, event: ContractEvent) -> bytes:
    """Return 32 random bytes that nobody could know before `event`, and that all nodes agree on. Blocking.

    The seed is the next round of the drand beacon or, on a network without it, the hash of the event's block.

    Raises:
        SeedUnavailableError: The round is not published yet, or no relay serves it.
    """
    beacon = _drand(client)
    if beacon is None:
        return event.block_hash
    _, seed = _fetch(client, beacon, beacon.round_after(event.timestamp))
    return seed


def awaits_relay(client: ChainClient, request: DrawRequested) -> bool:
    """Return whether the draw of a job's validators is waiting for somebody to put its random seed on chain."""
    beacon = _drand(client)
    return beacon is not None and not any(beacon.seed(request.seed_request))


def relay(client: ChainClient, request: DrawRequested) -> None:
    """Download the drand round that seeds the draw of a job's validators, and put it on chain unless it is there.

    Raises:
        SeedUnavailableError: No relay serves the round.
    """
    beacon = _drand(client)
    if beacon is not None and awaits_relay(client, request):
        signature, _ = _fetch(client, beacon, request.seed_request)
        beacon.relay(request.seed_request, signature)


def check_relays(client: ChainClient) -> str:
    """Test this network's source of random seeds, and return a phrase that describes it for `hydra-node doctor`.

    Raises:
        SeedUnavailableError: The network uses drand, and no relay serves a valid round.
    """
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
        except OSError, aiohttp.ClientError:
            failures.add("no answer")
        except ValueError, msgspec.DecodeError, RecursionError, RevertedError:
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

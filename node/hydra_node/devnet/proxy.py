"""The public endpoint of a shared devnet: a JSON-RPC proxy with an allowlist, and a faucet.

    python -m hydra_node.devnet.proxy DIRECTORY --listen HOST:PORT

The chain itself stays on loopback. Requests are decoded and encoded again, so it never parses a client's JSON.
The proxy speaks TLS with the key of the devnet's bootstrap peer, from which members derive their accounts.

Gas does not bound a development chain's time: a block's worth of one precompile takes py-evm many minutes. So clients
cannot choose what code runs. They can call Hydra's contracts and transfer ether, and nothing else.
"""

import argparse
import asyncio
import json
import re
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import rlp  # type: ignore[import-untyped]  # it ships no types
from aiohttp import web
from aiohttp.typedefs import Handler
from eth_utils.address import to_canonical_address, to_checksum_address
from eth_utils.hexadecimal import encode_hex

from hydra_node.chain.deployment import Deployment
from hydra_node.chain.events.logs import CHUNK_BLOCKS
from hydra_node.chain.rpc import hosted
from hydra_node.devnet import faucet, jsonrpc
from hydra_node.devnet.deployer import Deployer
from hydra_node.devnet.jsonrpc import INVALID_PARAMS, Address, Data, LogFilter, RefusalError, SimulatedCall
from hydra_node.devnet.network import Devnet
from hydra_node.errors import HydraError
from hydra_node.ipfs.http_listener import listen
from hydra_node.p2p.host import parse_listen
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.transport.handshake import make_certificate, server_context
from hydra_node.p2p.transport.rate_limit import subnet_of
from hydra_node.system.filesystem import private_directory, write_private

MAX_RESPONSE_BYTES = 8 << 20
MAX_CALL_BYTES = 40 << 10  # fits the largest report of a validator, and bounds the contracts' loops over arguments
MAX_REQUESTS_PER_HOST = 16
TIMEOUT = 30.0
FORWARDED = (
    *("net_version", "eth_chainId", "eth_blockNumber", "eth_gasPrice", "eth_maxPriorityFeePerGas"),
    *("eth_getBalance", "eth_getCode", "eth_getTransactionCount", "eth_getBlockByHash", "eth_getBlockByNumber"),
    *("eth_getTransactionByHash", "eth_getTransactionReceipt"),
)
"""Methods whose parameters pass unchanged."""
_RECIPIENT_FIELD = {b"": 3, b"\x01": 4, b"\x02": 5}
"""Where a transaction has its recipient, value and data, by its type's prefix. Type 4 would give an account code."""
_RLP_LIST = b"\xc0"  # the lowest first byte of a transaction without a type
_host = ContextVar[str]("host")


class ChainProxy:
    """A proxy for the chain at `url`, whose devnet is in `directory` and has the contracts of `deployment`."""

    def __init__(self, session: aiohttp.ClientSession, url: str, directory: Path, deployment: Deployment) -> None:
        self._contracts = {to_canonical_address(address) for address in deployment.addresses.values()}
        self._session = session
        self._url = url
        self._directory = directory
        self._funding = asyncio.Lock()
        self._in_flight: Counter[str] = Counter()

    def application(self) -> web.Application:
        methods: dict[str, Callable[..., Any]] = {name: partial(self._forward, name) for name in FORWARDED}
        methods |= {name: partial(self._simulate, name) for name in ("eth_call", "eth_estimateGas")}
        methods |= {"eth_sendRawTransaction": self._send, "eth_getLogs": self._logs, faucet.METHOD: self._fund}
        app = jsonrpc.application(methods)
        app.middlewares.append(self._limit)
        return app

    @web.middleware
    async def _limit(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        host = subnet_of(request.remote or "") or request.remote or ""  # one machine can have many public addresses
        if self._in_flight[host] >= MAX_REQUESTS_PER_HOST:
            raise web.HTTPTooManyRequests
        _host.set(host)
        self._in_flight[host] += 1
        try:
            return await handler(request)
        finally:
            self._in_flight -= Counter([host])  # also drops the key at zero

    async def _forward(self, method: str, *params: Any) -> Any:
        body = bytearray()
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
        try:
            async with self._session.post(self._url, json=request) as response:
                async for chunk in response.content.iter_any():
                    body += chunk
                    if len(body) > MAX_RESPONSE_BYTES:
                        raise RefusalError(f"the response exceeds {MAX_RESPONSE_BYTES} bytes")
        except (aiohttp.ClientError, TimeoutError) as error:
            # Clients retry after an HTTP error, but would take a JSON-RPC error for the chain's verdict.
            raise web.HTTPBadGateway from error
        answer = msgspec.json.decode(body)
        failure = answer.get("error")
        if failure:
            raise RefusalError(failure.get("message", ""), failure.get("code", jsonrpc.FAILED), failure.get("data"))
        return answer.get("result")

    async def _simulate(self, method: str, call: SimulatedCall, block: Any = "latest") -> Any:
        """Forward a call without its gas, which Anvil and Ganache would grant beyond the block's limit."""
        recipient = call.to or b""
        self._check_call(recipient, call.payload)
        fields = {"from": encode_hex(call.sender), "to": encode_hex(recipient), "data": encode_hex(call.payload)}
        return await self._forward(method, {**fields, "value": hex(call.value)}, block)

    async def _send(self, raw: Data) -> Any:
        if len(raw) > 2 * MAX_CALL_BYTES:  # decoding a long access list takes seconds
            raise RefusalError(f"a transaction may have at most {2 * MAX_CALL_BYTES} bytes")
        self._check_call(*_recipient_and_data(raw))
        return await self._forward("eth_sendRawTransaction", f"0x{raw.hex()}")

    def _check_call(self, recipient: bytes, data: bytes) -> None:
        """Raise RefusalError unless this is a call of one of Hydra's contracts, or a plain transfer."""
        if not recipient or (data and recipient not in self._contracts):
            raise RefusalError("a shared devnet runs only Hydra's contracts; ask its operator to run other code")
        if len(data) > MAX_CALL_BYTES:
            # In geth's words, by which clients tell this refusal from an outage.
            raise RefusalError(f"oversized data: a call may have at most {MAX_CALL_BYTES} bytes of data")

    async def _logs(self, query: LogFilter) -> Any:
        if not 0 <= query.last - query.first < CHUNK_BLOCKS:
            raise RefusalError(f"invalid params: a filter must span 1 to {CHUNK_BLOCKS} blocks", INVALID_PARAMS)
        blocks = {"fromBlock": hex(query.first), "toBlock": hex(query.last)}
        return await self._forward("eth_getLogs", {**blocks, "address": list(map(encode_hex, query.address))})

    async def _fund(self, account: Address) -> None:
        """Fund an account unless it was funded in this period. A retry waits for the first request to finish."""
        grant = faucet.FaucetPayment(to_checksum_address(account), _host.get(), time.time())
        async with self._funding:
            try:
                await asyncio.to_thread(self._pay, grant)
            except HydraError as error:
                raise RefusalError(str(error)) from error

    def _pay(self, grant: faucet.FaucetPayment) -> None:
        path = self._directory / "faucet.json"
        earlier = msgspec.json.decode(path.read_bytes(), type=list[faucet.FaucetPayment]) if path.exists() else []
        grants = faucet.admit(earlier, grant)
        if grants:
            # Recorded first, so that neither a crash nor a provoked failure escapes the limits.
            write_private(path, msgspec.json.encode(grants))
            Deployer(self._directory, self._url).fund(grant.account, faucet.TOKENS)


def _recipient_and_data(raw: bytes) -> tuple[bytes, bytes]:
    """Read a signed transaction. The recipient of a creation is empty. Raises RefusalError."""
    prefix = raw[:1] if raw[:1] < _RLP_LIST else b""
    if prefix not in _RECIPIENT_FIELD:
        raise RefusalError("a shared devnet accepts only transactions of types 0, 1 and 2")
    try:
        fields = rlp.decode_lazy(raw.removeprefix(prefix))
        recipient = fields[_RECIPIENT_FIELD[prefix]]
        data = fields[_RECIPIENT_FIELD[prefix] + 2]
    except (rlp.DecodingError, IndexError) as error:
        raise RefusalError("malformed transaction") from error
    if not isinstance(recipient, bytes) or not isinstance(data, bytes):
        raise RefusalError("malformed transaction")
    return recipient, data


async def _serve(directory: Path, address: str) -> None:
    chain = Devnet(directory).status()
    assert chain is not None
    deployment = Deployment.load(chain.deployment)
    identity = Identity.load_or_create(private_directory(directory / "peer") / "peer.key")
    tls = server_context(identity, make_certificate(identity))
    # A connection that the chain has closed in the meantime would fail a transaction, which clients cannot retry.
    connector = aiohttp.TCPConnector(force_close=True)
    async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(TIMEOUT)) as session:
        proxy = ChainProxy(session, chain.rpc, directory, deployment)
        runner = web.AppRunner(proxy.application(), access_log=None, auto_decompress=False)
        await runner.setup()
        async with await listen(runner, *parse_listen(address), tls) as server:
            public = re.sub(r"\d+$", str(server.sockets[0].getsockname()[1]), address)
            url = hosted.url_of(identity.public_key, public)
            sys.stdout.write(json.dumps({"event": "serving", "address": url}) + "\n")
            sys.stdout.flush()
            await server.serve_forever()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--listen", required=True)
    arguments = parser.parse_args()
    asyncio.run(_serve(arguments.directory, arguments.listen))

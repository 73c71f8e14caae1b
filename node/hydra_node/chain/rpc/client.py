"""The connection to a chain. web3.py is slow to import, so it is loaded only when `Rpc.w3` is used."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any

from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.rpc import hosted_url
from hydra_node.chain.rpc.errors import RpcUnavailableError, WrongChainError
from hydra_node.chain.rpc.schema import FullBlock, parse_full_block, parse_result, to_int

if TYPE_CHECKING:
    from web3 import Web3
    from web3.types import BlockData, BlockIdentifier

RETRY_SECONDS = 30.0


class Rpc:
    """A thread-safe JSON-RPC connection to an Ethereum chain, which retries requests and fails over between endpoints.

    Once the chain is known not to be a development chain, reads never go back in time; see `MonotonicReads`.

    Args:
        url: One HTTP(S) URL, or several separated by commas in order of preference, or a hosted network's URL.
        chain_id: The expected chain ID, verified when `chain_id` is first read. Failover skips endpoints of other
            chains.
        retry_timeout: The total seconds for which a request is retried.
        timeout: The maximum seconds that one attempt waits for the endpoint.

    Attributes:
        name: The URLs without credentials, paths and queries.
        host_key: The public key that authenticates a hosted network's answers. It is None for any other endpoint.
        outages: The retry policy, which starts with a patience of `retry_timeout`.

    Raises:
        HydraError: A URL is malformed.
    """

    def __init__(
        self, url: str, *, chain_id: int | None = None, retry_timeout: float = RETRY_SECONDS, timeout: float = 20.0
    ) -> None:
        from hydra_node.chain.rpc.provider import FailoverProvider

        self.host_key = hosted_url.key_in(url)
        self._provider = FailoverProvider(url, chain_id, retry_timeout, timeout)
        self.name = self._provider.name
        self.outages = self._provider.outages
        self._expected = chain_id
        self._chain_id: int | None = None

    def __repr__(self) -> str:
        return f"Rpc({self._provider.name!r})"

    @cached_property
    def w3(self) -> Web3:
        """The `Web3` instance. Its requests raise the same errors as `request`.

        Its blocks and receipts contain only the fields that Hydra reads; `request` returns them in full.
        """
        from hydra_node.chain.rpc.web3_adapter import create_web3

        return create_web3(self._provider)

    @property
    def chain_id(self) -> int:
        """The chain ID, fetched once. Raises `WrongChainError` if it is not the expected one."""
        if self._chain_id is None:
            self._chain_id = self.check_chain(self._expected)
        return self._chain_id

    def check_chain(self, expected: int | None) -> int:
        """Fetch and return the chain ID. Raises `WrongChainError` if `expected` is given and differs."""
        reported = to_int(self.request("eth_chainId"))
        if expected is not None and reported != expected:
            raise WrongChainError(
                f"{self._provider.name} serves chain {reported}", expected=f"chain {expected}", remedy="use another URL"
            )
        self._provider.chain_id = reported
        return reported

    @property
    def is_local(self) -> bool:
        """Whether the chain has a single node and may be reset or rolled back, as on a devnet or a hosted network."""
        return self.chain_id in LOCAL_CHAINS and not self._provider.is_public

    def treat_as_public(self) -> None:
        """Treat the chain as a public one, whose nodes may lag, even if it has the chain ID of a development chain."""
        self._provider.is_public = True

    def observe(self, block: int) -> None:
        """Refuse later answers from nodes that have not reached the block number `block`, which the caller has seen."""
        self._provider.freshness.observe(block)

    def balance_of(self, address: str) -> int:
        """Return an account's balance of the native currency, which pays for gas, in wei."""
        return int(self.request("eth_getBalance", address, "latest"), 16)

    def find_block(self, identifier: BlockIdentifier) -> BlockData | None:
        """Return the block with this number, hash or tag, or None if the node does not have it."""
        eth = self.w3.eth  # first, since web3.py must be imported after `chain.preload`
        from web3.exceptions import BlockNotFound

        try:
            return eth.get_block(identifier)
        except BlockNotFound:
            return None

    def block_hash(self, number: int) -> str | None:
        """Return the hash of the block with this `number`, in hex, or None if the node does not have it."""
        block = self._find_header(hex(number))
        return block["hash"].lower() if block else None

    def number_and_timestamp(self, number: int | None = None) -> tuple[int, int]:
        """Return the number and the Unix time of a block, by default the latest.

        Raises:
            RpcUnavailableError: The node does not have the block.
        """
        block = self._find_header("latest" if number is None else hex(number))
        if block is None:
            raise RpcUnavailableError(f"{self._provider.name} does not have block {number}", remedy="try again")
        return to_int(block["number"]), to_int(block["timestamp"])

    def _find_header(self, identifier: str) -> Any:
        method = "eth_getBlockByNumber"
        return parse_result(method, (), self.request(method, identifier, False))

    def find_full_block(self, number: int) -> FullBlock | None:
        """Return the block `number` with each transaction's sender and nonce, or None if the node lacks it."""
        return parse_full_block(self.request("eth_getBlockByNumber", hex(number), True))

    def request(self, method: str, *params: Any) -> Any:
        """Send a request without web3.py's formatting.

        Args:
            method: JSON-RPC method, such as `evm_mine`.
            *params: JSON-serializable parameters.

        Returns:
            The raw `result` of the response.

        Raises:
            RpcError: The call fails, or the node refuses something that not every node offers.
            RpcUnavailableError: No endpoint responded in time.
            WrongChainError: There are several endpoints and all serve other chains.
        """
        return self._provider.make_request(method, params)

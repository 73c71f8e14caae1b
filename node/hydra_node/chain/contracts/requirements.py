"""Checks of what Hydra needs of an endpoint; see docs/reference/endpoints.md.

Each returns a summary, or raises a `HydraError` that says what is missing.
"""

from hydra_node.chain.amounts import format_gas_price
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.logs import RECENT_BLOCKS, EventLog, Log, RangeReader
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import NoResponseError, RpcError, RpcUnavailableError
from hydra_node.chain.rpc.schema import to_int
from hydra_node.chain.tx.fees import data_fee, data_gas, market_fees
from hydra_node.errors import HydraError

_PROBED_BLOCKS = 64
_METHOD_NOT_FOUND = -32601
_NOBODY = "0x" + "00" * 20
_REMEDY = "use another endpoint, or list several: hydra-node config set rpc URL,URL"


def check_history(client: ChainClient) -> str:
    """Check that the headers, receipts and logs of the deployment's first blocks have not been pruned."""
    first = client.deployment.block
    last = min(client.rpc.w3.eth.block_number, first + _PROBED_BLOCKS)
    records = [record for batch in client.events.batches(first, last) for record in batch.records]
    if records:  # so short a range may have been read from receipts, which a long history is not
        client.rpc.outages.retry(lambda: _probe_index(client.rpc, records[0].raw))
    return f"logs and receipts reach back to the deployment in block {first}"


def check_log_ranges(client: ChainClient) -> str:
    """Check that recent logs can be read, and find out roughly how many blocks one request may span."""
    head = client.rpc.w3.eth.block_number
    start = max(client.deployment.block, head - RECENT_BLOCKS + 1)
    batch = next(EventLog(client.rpc, client.deployment).batches(start, head), None)
    if batch is None or batch.last == head:
        return f"the last {head - start + 1:,} blocks in one request"
    blocks = batch.last - batch.first + 1
    ranges = (head - client.deployment.block) // blocks + 1
    return f"limited to about {blocks:,} blocks per request, so a first start reads {ranges:,} ranges"


def check_transactions(client: ChainClient) -> str:
    """Check the methods that simulate, price, send and track a transaction. Nothing is spent."""
    rpc = client.rpc
    client.escrow.job_count()
    rpc.request("eth_getTransactionCount", _NOBODY, "pending")
    rpc.request("eth_getTransactionByHash", "0x" + "00" * 32)
    rpc.outages.retry(lambda: _probe_broadcast(rpc))
    found = f"gas costs up to {format_gas_price(market_fees(rpc).limit)}"
    if data_gas(rpc, _NOBODY, b"") or data_fee(rpc, b""):
        found += ", plus a rollup's charge for data"
    return found


def _probe_index(rpc: Rpc, known: Log) -> None:
    block = to_int(known["blockNumber"])
    if not RangeReader(rpc, [known["address"]]).once(block, block):
        raise NoResponseError(f"a node left out logs of block {block}")


def _probe_broadcast(rpc: Rpc) -> None:
    try:
        rpc.request("eth_sendRawTransaction", "0x00")
    except RpcUnavailableError as error:  # the connection does not repeat a broadcast
        raise NoResponseError(error.what) from None
    except RpcError as error:  # expected, since this is not a transaction
        if error.code == _METHOD_NOT_FOUND:
            raise HydraError("the endpoint accepts no transactions", remedy=_REMEDY) from None

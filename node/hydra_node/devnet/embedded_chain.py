"""The process of a devnet's embedded chain. `devnet.chains` builds its command line."""

import argparse
import asyncio
import contextlib
import gc
import os
import sys
import time
from pathlib import Path

from aiohttp import web
from eth_utils.address import to_canonical_address

from hydra_node.chain.embedded import jsonrpc
from hydra_node.chain.embedded.api import EthApi
from hydra_node.chain.embedded.evm import EvmChain
from hydra_node.chain.embedded.producer import BlockProducer, EagerProducer
from hydra_node.chain.embedded.store import ChainDatabase
from hydra_node.devnet.accounts import dev_accounts
from hydra_node.devnet.chains import DEV_ACCOUNTS, DEV_ETHER, MNEMONIC_VARIABLE
from hydra_node.errors import HydraError
from hydra_node.system.processes import on_stop_request


def main() -> int:
    """Serve the embedded chain over JSON-RPC until SIGTERM or SIGINT. Return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--block-time", type=int, required=True)
    parser.add_argument("--chain-id", type=int, required=True)
    parser.add_argument("--data", type=Path)
    parser.add_argument("--eager", action="store_true")
    options = parser.parse_args()
    gc.freeze()  # the EVM allocates fast, and each full collection would scan all imported modules
    try:
        accounts = dev_accounts(os.environ[MNEMONIC_VARIABLE], DEV_ACCOUNTS)
        balances = {to_canonical_address(account.address): DEV_ETHER * 10**18 for account in accounts}
        with contextlib.closing(ChainDatabase.open(options.data)) as database:
            chain = EvmChain.open(
                database, options.chain_id, int(time.time()), balances, shares_timestamps=options.eager
            )
            producer_class = EagerProducer if options.eager else BlockProducer
            asyncio.run(_serve(producer_class(chain, options.block_time), options.port))
    except (HydraError, OSError) as error:
        sys.stderr.write(f"error: {error}\n")
        return 2
    return 0


async def _serve(producer: BlockProducer, port: int) -> None:
    on_stop_request(lambda *_: producer.stop())
    runner = web.AppRunner(jsonrpc.application(EthApi(producer).methods()), access_log=None, shutdown_timeout=2)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        await asyncio.to_thread(producer.run)  # its failure ends the process, since the chain would otherwise stall
    finally:
        await runner.cleanup()


if __name__ == "__main__":
    sys.exit(main())

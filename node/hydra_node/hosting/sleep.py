"""Keep a host awake while its network has an open campaign or a running job, since all members depend on the host."""

import asyncio
import logging
from typing import NoReturn

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import running_jobs
from hydra_node.chain.embedded.evm import EvmChain
from hydra_node.errors import HydraError
from hydra_node.system import power

log = logging.getLogger(__name__)

CHECK_SECONDS = 10.0


async def stay_awake_while_needed(chain: EvmChain, client: ChainClient) -> NoReturn:
    """Hold off this computer's idle sleep on mains power whenever a job or a campaign has not ended, until canceled.

    Args:
        chain: The host's chain, which is read only to notice a new block.
        client: A connection to that chain.
    """
    is_needed = False
    checked_block = None

    def has_open_job() -> bool:
        client.history.refresh()
        return bool(running_jobs(client.history))

    with power.stay_awake(lambda: is_needed):
        while True:
            block = chain.head.block_number
            if block != checked_block:
                try:
                    is_needed = await asyncio.to_thread(has_open_job)
                    checked_block = block
                except (HydraError, OSError) as error:
                    log.warning("cannot tell whether a job is running, and will try again: %s", error)
            await asyncio.sleep(CHECK_SECONDS)

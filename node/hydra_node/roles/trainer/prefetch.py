"""Use the time in which a job's committee forms to download the job and to load the kernels.

Until validators have accepted a job, its graphs and samples are only stored, and never parsed.
"""

import asyncio
import logging
import math
from typing import NoReturn

from hydra_node.chain.bindings.events import TrainingOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.enums import State
from hydra_node.compute.exact import self_test
from hydra_node.errors import HydraError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs import disk
from hydra_node.protocol.jobs.estimate import check_disk, estimate
from hydra_node.protocol.jobs.job import input_bytes, load_spec, pin
from hydra_node.roles.trainer.availability import Availability
from hydra_node.roles.trainer.reporting import Reporter
from hydra_node.roles.trainer.rpc_retry import POLL_SECONDS

MAX_BYTES = 10**9
"""The total size of the jobs fetched during one wait, since anybody can open jobs that nobody will accept."""
_LINK_BYTES = 1 << 20

_log = logging.getLogger(__name__)


async def prefetch(host: Host, client: ChainClient, availability: Availability, report: Reporter) -> NoReturn:
    """Download the jobs that await their committee, until canceled. The caller keeps `client.history` current.

    The node's duties unpin whatever belongs to a job that the trainer does not join.
    """
    tried: set[int] = set()
    allowance = MAX_BYTES
    while True:
        await asyncio.sleep(POLL_SECONDS)
        history = client.history
        opened = {event.job_id for event in history.find(TrainingOpened)} - tried
        forming = [job_id for job_id in opened if job_state(history, job_id).state is State.FORMING]
        if not forming or availability.current_pause_reason():
            continue
        job_id = max(forming)
        tried.add(job_id)
        tag = f"training/{job_id}"
        try:
            await asyncio.to_thread(self_test.check, "cpu")
            spec, _ = await asyncio.to_thread(load_spec, client, host.ipfs, job_id, tag=tag)
            size = await asyncio.to_thread(input_bytes, host.ipfs, spec)
            if size > allowance:
                continue
            allowance -= size
            # Twice the size, because the checks before joining count the download again.
            check_disk(spec, 2 * size, host.directory)
            await asyncio.to_thread(disk.require_quota, host.store, estimate(spec, math.inf, 2 * size, 0).disk_bytes)
            for name, cid in (("dataset", spec.dataset), ("program", spec.program)):
                await asyncio.to_thread(pin, host.ipfs, Cid.parse(cid), size + _LINK_BYTES, tag, name)
            report("prefetched", f"job {job_id}: downloaded; waiting for validators to accept it", {"job": job_id})
        except HydraError as error:  # if it persists, it is reported when the job has started
            _log.info("job %d: not fetched in advance: %s", job_id, error)

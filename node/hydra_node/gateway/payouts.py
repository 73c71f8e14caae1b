"""What a gateway earns in each job, and the transfers with which it pays its browsers when the job has ended."""

import asyncio
import logging
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import msgspec

from hydra_node import settlements
from hydra_node.chain.amounts import format_hydra, pluralize
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.deployment import chain_name
from hydra_node.chain.files import write_private
from hydra_node.chain.rewards.tree import claim
from hydra_node.errors import HydraError
from hydra_node.gateway.ledger import LedgerState, ledger_path, saved_jobs
from hydra_node.jobs.head import head_of
from hydra_node.jobs.segments import fetch_segment
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.trainer.reporting import Reporter

POLL_SECONDS = 3.0
RETRY_SECONDS = 30.0
_PARALLEL_TRANSFERS = 16
_log = logging.getLogger(__name__)


def ledger_folder(client: ChainClient, node_folder: Path) -> Path:
    """Return the folder for a gateway's ledgers. Each deployment has its own, because their job IDs overlap."""
    return node_folder / "ledgers" / f"{chain_name(client.rpc)}-{client.deployment.fingerprint}"


def read_transfers(folder: Path, job_id: int) -> dict[str, int] | None:
    """Return the wei that each address was sent for a job, or None until all have been sent. Raises OSError."""
    try:
        return msgspec.json.decode(_transfers_path(folder, job_id).read_bytes(), type=dict[str, int])
    except FileNotFoundError:
        return None


def _transfers_path(folder: Path, job_id: int) -> Path:
    return ledger_path(folder, job_id).with_suffix(".paid")


@dataclass
class _Certified:
    """The gateway's samples in a job's first `segments` segments."""

    segments: int = 0
    samples: int = 0


class Payouts:
    """Follows each job that has a ledger until its browsers are paid, also after a restart.

    Args:
        client: Chain client with the gateway's wallet, which sends the pay.
        ipfs: Fetches segments and settlements.
        peer: The gateway's peer ID.
        folder: See `ledger_folder`.
        min_payout: Wei below which a browser's pay is not worth the gas, and is not sent.
        report: Receives a `gateway_result` event for each job that has ended.
    """

    def __init__(
        self, client: ChainClient, ipfs: IpfsClient, peer: str, folder: Path, *, min_payout: int, report: Reporter
    ) -> None:
        self._client = client
        self._ipfs = ipfs
        self._peer = peer
        self._folder = folder
        self._min_payout = min_payout
        self._report = report
        self._certified: dict[int, _Certified] = {}

    def certified_samples(self, job_id: int) -> int:
        """Return how many of the gateway's samples are known to be certified. Does not block."""
        return self._certified.get(job_id, _Certified()).samples

    async def run(self) -> NoReturn:
        """Follow the jobs until canceled."""
        while True:
            delay = POLL_SECONDS
            for job_id in await asyncio.to_thread(saved_jobs, self._folder):
                try:
                    await asyncio.to_thread(self.update, job_id)
                except (HydraError, OSError) as error:
                    _log.warning("job %d: could not update the browsers' pay yet: %s", job_id, error)
                    delay = RETRY_SECONDS
            await asyncio.sleep(delay)

    def update(self, job_id: int) -> None:
        """Count a running job's certified samples, or pay the browsers of one that has ended. Safe to repeat."""
        if _transfers_path(self._folder, job_id).exists():
            return
        self._client.history.refresh()
        if not job_state(self._client.history, job_id).ended_at:
            self._count_certified(job_id)
            return
        state = LedgerState.read(ledger_path(self._folder, job_id))
        earned = self._claim(job_id)
        transfers = {address: wei for address, wei in state.payments(earned).items() if wei >= self._min_payout}
        self._send(job_id, transfers)
        write_private(_transfers_path(self._folder, job_id), msgspec.json.encode(transfers))
        self._report_result(job_id, state, earned, sum(transfers.values()))

    def _count_certified(self, job_id: int) -> None:
        counted = self._certified.setdefault(job_id, _Certified())
        for certification in head_of(self._client.history, job_id).certifications[counted.segments :]:
            for step in fetch_segment(self._ipfs, certification):
                samples = dict(zip(step.record.contributors, step.record.samples, strict=False))
                counted.samples += samples.get(self._peer, 0)
            counted.segments += 1

    def _claim(self, job_id: int) -> int:
        """Return the gateway's whole pay for an ended job. Claim what its trainer has not, which may have stopped."""
        client = self._client
        rounds = settlements.settled_rounds(client.history, job_id)
        if rounds:
            tree = settlements.read(self._ipfs, rounds[-1]).tree(rounds[-1])
            claim(client, tree, client.address)
        return client.escrow.claimed(job_id, client.address)

    def _send(self, job_id: int, transfers: dict[str, int]) -> None:
        """Send each transfer, unless the outbox has it from before a crash."""

        def send(address: str) -> None:
            key = f"browser-pay/{self._client.escrow.address}/{job_id}/{address}"
            self._client.token.transfer(address, transfers[address], key=key)

        with ThreadPoolExecutor(_PARALLEL_TRANSFERS, "payout") as threads:
            list(threads.map(send, transfers))

    def _report_result(self, job_id: int, state: LedgerState, earned: int, sent: int) -> None:
        kept = earned - sent
        banned = sum(account.banned for account in state.accounts.values())
        text = (
            f"job {job_id}: the gateway earned {format_hydra(earned)}, sent {format_hydra(sent)} to browsers and kept"
            f" {format_hydra(kept)}. It computed {state.computed:,} samples itself, of which {state.checked:,} were"
            f" checks among {state.delegated:,} delegated ones. It banned {pluralize(banned, 'browser')}"
        )
        counts = {"computed": state.computed, "delegated": state.delegated, "checked": state.checked, "banned": banned}
        self._report("gateway_result", text, {"job": job_id, "browsers_wei": sent, "own_wei": kept, **counts})

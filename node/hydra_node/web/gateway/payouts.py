"""What a gateway earns in each job, and the transfers with which it pays its browsers when the job has ended."""

import asyncio
import logging
import math
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import msgspec

from hydra_node.chain.abi.reverts import RevertedError, TokenRefusedError
from hydra_node.chain.amounts import pluralize
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.deployment import chain_name
from hydra_node.chain.rewards import claim
from hydra_node.errors import HydraError
from hydra_node.events import GatewayResult, Listener
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.head import head_of
from hydra_node.protocol.jobs.segments import fetch_segment
from hydra_node.system.filesystem import write_private
from hydra_node.web.gateway.ledger import LedgerState, ledger_path, saved_jobs

POLL_SECONDS = 3.0
RETRY_SECONDS = 30.0
REFUSED_RETRY_SECONDS = 3600.0
_PARALLEL_TRANSFERS = 16
_log = logging.getLogger(__name__)


def ledger_folder(client: ChainClient, node_folder: Path) -> Path:
    """Return the folder for a gateway's ledgers. Each deployment has its own, because their job IDs overlap."""
    return node_folder / "ledgers" / f"{chain_name(client.rpc)}-{client.deployment.fingerprint}"


class _Transfers(msgspec.Struct):
    """The wei that each address was sent for a job, and those that it is still owed because the token refused."""

    sent: dict[str, int]
    owed: dict[str, int]


def read_transfers(folder: Path, job_id: int) -> dict[str, int] | None:
    """Return the wei that each address was sent for a job, or None until all have been tried. Raises OSError."""
    transfers = _load_transfers(folder, job_id)
    return transfers.sent if transfers else None


def _load_transfers(folder: Path, job_id: int) -> _Transfers | None:
    try:
        return msgspec.json.decode(_transfers_path(folder, job_id).read_bytes(), type=_Transfers)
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
        self, client: ChainClient, ipfs: IpfsClient, peer: str, folder: Path, *, min_payout: int, report: Listener
    ) -> None:
        self._client = client
        self._ipfs = ipfs
        self._peer = peer
        self._folder = folder
        self._min_payout = min_payout
        self._report = report
        self._certified: dict[int, _Certified] = {}
        self._due_at: dict[int, float] = {}  # by job, in monotonic time

    def certified_samples(self, job_id: int) -> int:
        """Return how many of the gateway's samples are known to be certified. Does not block."""
        return self._certified.get(job_id, _Certified()).samples

    async def run(self) -> NoReturn:
        """Follow the jobs until canceled."""
        while True:
            delay = POLL_SECONDS
            for job_id in await asyncio.to_thread(saved_jobs, self._folder):
                if time.monotonic() < self._due_at.get(job_id, 0):
                    continue
                try:
                    await asyncio.to_thread(self.update, job_id)
                except TokenRefusedError as error:
                    _log.warning("job %d: could not claim the gateway's pay: %s", job_id, error)
                    self._due_at[job_id] = time.monotonic() + REFUSED_RETRY_SECONDS
                except (HydraError, OSError) as error:
                    _log.warning("job %d: could not update the browsers' pay yet: %s", job_id, error)
                    delay = RETRY_SECONDS
            await asyncio.sleep(delay)

    def update(self, job_id: int) -> None:
        """Count a running job's certified samples, or pay the browsers of one that has ended. Safe to repeat."""
        earlier = _load_transfers(self._folder, job_id)
        if earlier is not None:
            self._send(job_id, earlier)
            return
        self._client.history.refresh()
        if not job_state(self._client.history, job_id).ended_at:
            self._count_certified(job_id)
            return
        state = LedgerState.read(ledger_path(self._folder, job_id))
        earned = self._claim(job_id)
        due = {address: wei for address, wei in state.payments(earned).items() if wei >= self._min_payout}
        transfers = _Transfers(sent={}, owed=due)
        self._send(job_id, transfers)
        self._report_result(job_id, state, earned, transfers)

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

    def _send(self, job_id: int, transfers: _Transfers) -> None:
        """Send what is owed, unless the outbox has it from before a crash, then update and save `transfers`."""

        def send(address: str) -> None:
            key = f"browser-pay/{self._client.escrow.address}/{job_id}/{address}"
            try:
                actions.transfer(self._client, address, transfers.owed[address], key)
            except RevertedError as error:  # anyone can name a blocked address, which must not hold up the others
                _log.warning("job %d: could not pay %s: %s", job_id, address, error)
            else:
                transfers.sent[address] = transfers.owed.pop(address)

        with ThreadPoolExecutor(_PARALLEL_TRANSFERS, "payout") as threads:
            list(threads.map(send, list(transfers.owed)))
        write_private(_transfers_path(self._folder, job_id), msgspec.json.encode(transfers))
        self._due_at[job_id] = time.monotonic() + REFUSED_RETRY_SECONDS if transfers.owed else math.inf

    def _report_result(self, job_id: int, state: LedgerState, earned: int, transfers: _Transfers) -> None:
        show = self._client.currency.format
        sent = sum(transfers.sent.values())
        owed = sum(transfers.owed.values())
        kept = earned - sent - owed
        banned = sum(account.banned for account in state.accounts.values())
        text = (
            f"job {job_id}: the gateway earned {show(earned)}, sent {show(sent)} to browsers and kept"
            f" {show(kept)}. It computed {state.computed:,} samples itself, of which {state.checked:,} were"
            f" checks among {state.delegated:,} delegated ones. It banned {pluralize(banned, 'browser')}"
        )
        if owed:
            text += f". It still owes {show(owed)} that could not be sent, and retries every hour"
        self._report(
            GatewayResult(text, sent, kept, state.computed, state.delegated, state.checked, banned, job=job_id)
        )

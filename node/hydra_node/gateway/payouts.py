"""Claims on behalf of a gateway's browsers, which have no ether, and the gateway's own result in each job."""

import asyncio
import logging
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NoReturn

from hydra_node import settlements
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.amounts import format_hydra
from hydra_node.chain.bindings.events import Claimed, RoundSettled
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.deployment import chain_name
from hydra_node.chain.files import write_private
from hydra_node.chain.rewards.tree import RewardTree, claim
from hydra_node.errors import HydraError
from hydra_node.gateway.ledger import LedgerState, saved_ledgers, select_deployment
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.trainer.posting import Reporter

POLL_SECONDS = 3.0
RETRY_SECONDS = 30.0
INTERIM_GROWTH = 2  # a claim before the end of the job adds at least 1/this to a browser's pay, to save gas
_PARALLEL_CLAIMS = 16
_log = logging.getLogger(__name__)


class Payouts:
    """Sends browsers their settled pay, also after a restart. Create it before training, since it selects the ledgers.

    Args:
        client: Chain client with the gateway's wallet, which pays the gas.
        ipfs: Fetches the settlements.
        folder: The trainer's folder.
        min_payout: Wei below which a browser's pay stays in the escrow, where anyone can claim it for the browser.
        report: Receives a `gateway_result` event for each job that has ended.
    """

    def __init__(self, client: ChainClient, ipfs: IpfsClient, folder: Path, min_payout: int, report: Reporter) -> None:
        self._client, self._ipfs, self._folder, self._report = client, ipfs, folder, report
        self._min_payout = min_payout
        self._handled: dict[int, RoundSettled] = {}
        select_deployment(folder, f"{chain_name(client.rpc)}-{client.deployment.fingerprint}")

    async def run(self) -> NoReturn:
        """Follow the settlements until canceled."""
        while True:
            delay = POLL_SECONDS
            for job_id, path in await asyncio.to_thread(saved_ledgers, self._folder):
                try:
                    await asyncio.to_thread(self._update, job_id, path)
                except (HydraError, OSError) as error:
                    _log.warning("job %d: could not pay the browsers yet: %s", job_id, error)
                    delay = RETRY_SECONDS
            await asyncio.sleep(delay)

    def _update(self, job_id: int, path: Path) -> None:
        history, done = self._client.history, path.with_suffix(".paid")
        if done.exists():
            return
        history.refresh()
        ended, rounds = job_state(history, job_id).ended_at, settlements.settled_rounds(history, job_id)
        if rounds and (ended or rounds[-1] != self._handled.get(job_id)):
            state, document = LedgerState.read(path), settlements.read(self._ipfs, rounds[-1])
            payees = {browser.payout for browser in state.accounts}
            self._claim_all(document.tree(rounds[-1]), payees, final=bool(ended))
            self._handled[job_id] = rounds[-1]
            if ended:
                self._conclude(job_id, state, document)
        if ended:
            write_private(done, b"")

    def _claim_all(self, tree: RewardTree, payees: set[str], *, final: bool) -> None:
        paid = Counter[str]()
        for event in self._client.history.find(Claimed, job_id=tree.job_id):
            paid[event.account.lower()] += event.amount

        def send(account: str) -> None:
            try:
                claim(self._client, tree, account)
            except RevertedError as error:
                if error.error_name != "NothingToClaim":  # anyone may have claimed first
                    raise

        def least(account: str) -> int:
            return max(1, self._min_payout, 0 if final else paid[account] // INTERIM_GROWTH)

        due = (each.account for each in tree.rewards if each.cumulative - paid[each.account] >= least(each.account))
        with ThreadPoolExecutor(_PARALLEL_CLAIMS, "payout") as threads:
            list(threads.map(send, payees.intersection(due)))

    def _conclude(self, job_id: int, state: LedgerState, document: settlements.SettlementDocument) -> None:
        """Report the gateway's pay against what the samples that it computed would have earned any trainer."""
        me, mine = self._client.address.lower(), document.statement(self._client.address)
        own, browsers = document.rewards().get(me, 0), int(mine.for_browsers or 0)
        gain, banned = own - state.computed * int(state.rate), sum(each.banned for each in state.accounts.values())
        text = (
            f"job {job_id}: browsers got {format_hydra(browsers)}, and {banned} of them lied. The gateway got"
            f" {format_hydra(own)} for computing {state.computed:,} samples itself, which is {format_hydra(abs(gain))}"
            f" {'above' if gain >= 0 else 'below'} the job's rate. Those include {state.checked:,} checks among"
            f" {state.delegated:,} delegated samples, and any repeated steps; {sum(mine.unpaid.values()):,} were unpaid"
        )
        fields = {"browsers_wei": browsers, "own_wei": own, "gain_wei": gain, "banned": banned, "unpaid": mine.unpaid}
        self._report(
            "gateway_result", text, {"job": job_id, "delegated": state.delegated, "checked": state.checked, **fields}
        )

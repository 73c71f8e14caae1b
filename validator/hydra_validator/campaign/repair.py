"""Notice damage to the files without which a campaign cannot be scored at all, say so, and get them again.

Those are the policy, the reference set, the prompts and the models. A hosted network stops its clock while its
validator lacks one, so no member may be able to bring that about. Therefore only a file that is pinned for the campaign
counts. It was complete when it was pinned, and nothing but damage to the disk takes a block from under a pin.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hydra_node.chain.contracts import lifecycle
from hydra_node.errors import HydraError
from hydra_node.events import Notice
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.fetching import FetchingReader
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.access import possession_tag
from hydra_node.protocol.campaigns.policy import MAX_POLICY_BYTES, CampaignPolicy
from hydra_node.protocol.scoring_models import catalog
from hydra_node.system.hub_timeouts import limit_hub_timeouts
from hydra_validator.committee.judge import Services
from hydra_validator.events import ValidatorTopic

POLL_SECONDS = 2.0
RETRY_SECONDS = 30.0
FETCH_SECONDS = 20.0
"""How long peers have for a block before the next source is tried."""

_log = logging.getLogger(__name__)


class _Input(NamedTuple):
    """A file of a campaign, and what messages call it. That of a default model also has its names on the Hub."""

    cid: Cid
    description: str
    hub_model: str = ""
    hub_file: str = ""


@dataclass(frozen=True)
class InputRepair:
    """Keeps intact the files that the sponsor of the campaign `job_id` has supplied."""

    services: Services
    job_id: int

    async def run(self) -> None:
        """Check the files at the start and whenever any reader has found a corrupt block, until canceled."""
        store = self.services.host.store
        seen = None
        while True:
            if (changes := store.changes()) != seen:
                seen = changes
                await self.check()
            await asyncio.sleep(POLL_SECONDS)

    async def check(self) -> None:
        """Return once all files are intact. While one is not, the operator knows that the campaign cannot be scored."""
        terms = lifecycle.opening_event(self.services.watch.client.history, self.job_id).terms
        policy_file = _Input(Cid.parse(terms.spec_cid), "description")
        await self._mend(policy_file)
        if await asyncio.to_thread(self.services.host.store.is_intact, policy_file.cid):
            document = await asyncio.to_thread(self.services.host.ipfs.cat, policy_file.cid, MAX_POLICY_BYTES)
            for each in _inputs_of(CampaignPolicy.from_bytes(document, digest=terms.spec_hash)):
                await self._mend(each)

    async def _mend(self, file: _Input) -> None:
        report = self.services.report
        if not await asyncio.to_thread(self._is_damaged, file.cid):
            return
        remedy = "keep the sponsor's computer online" + (", or this one on the internet" if file.hub_model else "")
        text = f"the validator's copy of the {file.description} of campaign {self.job_id} is damaged"
        details = {"cause": f"{text}, and is being fetched again; {remedy}"}
        report(Notice(details["cause"], ValidatorTopic.CANNOT_SCORE, job=self.job_id, details=details))
        try:
            while True:
                began = time.monotonic()
                await self._fetch(file)
                if not await asyncio.to_thread(self._is_damaged, file.cid):
                    break
                await asyncio.sleep(began + RETRY_SECONDS - time.monotonic())
        finally:
            text = f"no longer waiting for the {file.description} of campaign {self.job_id}"
            report(Notice(text, ValidatorTopic.CAN_SCORE, job=self.job_id))

    async def _fetch(self, file: _Input) -> None:
        """Try each source once: the Hugging Face cache, which is the fastest, then peers, then the Hub itself."""
        host = self.services.host
        peers = FetchingReader(host.store, partial(host.fetch, timeout=FETCH_SECONDS))
        sources: tuple[Callable[[], Awaitable[None]], ...] = (
            lambda: asyncio.to_thread(self._add_from_hub, file, downloads=False),
            lambda: peers.fetch_dag(file.cid),
            lambda: asyncio.to_thread(self._add_from_hub, file, downloads=True),
        )
        for source in sources:
            try:
                await source()
            except (HydraError, OSError, ValueError) as error:  # the Hub's library raises the last when offline
                _log.warning("cannot get the %s of campaign %d again: %s", file.description, self.job_id, error)
            if await asyncio.to_thread(host.store.is_intact, file.cid):
                return

    def _add_from_hub(self, file: _Input, *, downloads: bool) -> None:
        """Store a default model's file. Blocks are named by their hashes, so another version of it repairs nothing."""
        if not file.hub_model:
            return
        import huggingface_hub

        limit_hub_timeouts()
        path = huggingface_hub.hf_hub_download(
            file.hub_model, file.hub_file, local_files_only=not downloads, force_download=downloads
        )
        self.services.host.ipfs.add(Path(path).resolve(), pin=False)

    def _is_damaged(self, cid: Cid) -> bool:
        store = self.services.host.store
        # The pin is looked at last, because whatever deletes a file on purpose removes its pin first.
        return not store.is_intact(cid) and tags.exists(store, self._tag(cid), cid)

    def _tag(self, cid: Cid) -> str:
        sponsor = lifecycle.opening_event(self.services.watch.client.history, self.job_id).sponsor
        return possession_tag(self.job_id, cid, sponsor)


def _inputs_of(policy: CampaignPolicy) -> list[_Input]:
    found = [_Input(Cid.parse(policy.reference), "examples")] if policy.reference else []
    if policy.prompts:
        found.append(_Input(Cid.parse(policy.prompts.cid), "prompts"))
    for model in policy.models.values():
        for name, cid in model.files.items():
            # A sponsor chooses both names, so any others could make this machine read or download anything.
            on_hub = (model.name, name) if model.name in catalog.DEFAULTS and name in catalog.FILES else ()
            found.append(_Input(Cid.parse(cid), "scoring model", *on_hub))
    return found

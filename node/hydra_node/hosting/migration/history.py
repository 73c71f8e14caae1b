"""Read the events of a stopped host's chain, from its own database or else from a node's cache of its events.

Only events in `chain.frozen_abi` are decoded, since those mean the same in every release.
"""

import json
import sqlite3
from collections import Counter
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.embedded.evm import EvmChain
from hydra_node.chain.embedded.store import ChainDatabase
from hydra_node.chain.events.layouts import layout_of
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc import hosted_url
from hydra_node.collection.review.earlier import copy_of
from hydra_node.events import Listener, Notice
from hydra_node.hosting.folder import HostFolder

_JOB_EVENTS = (events.JobOpened, events.JobUpdated, events.RoundSettled, events.Claimed)
_CAMPAIGN_EVENTS = (events.CampaignOpened, events.Committed, events.Revealed, events.Revoked)
_CACHES = ("run/events", "*/accounts/events", "../accounts/events")  # within the host's folder


class _RawLog(NamedTuple):
    block: int
    timestamp: int
    address: str
    topics: list[bytes]
    data: bytes


class _Logs(NamedTuple):
    """All logs of the chain with the name `chain`, and the latest chain time that their source knows."""

    chain: str
    logs: list[_RawLog]
    now: int


@dataclass(frozen=True)
class OldHistory:
    """What has happened on a chain.

    Attributes:
        chain: The chain's name in file names; see `chain_name`.
        network: The name of the chain and its contracts; see `network_name`.
        now: The chain time at which the history ends.
        events: The events in the chain's order.
    """

    chain: str
    network: str
    now: int
    events: list[ContractEvent]

    def find[E: ContractEvent](self, kind: type[E]) -> list[E]:
        """Return the events of one kind, oldest first."""
        return [each for each in self.events if isinstance(each, kind)]

    def last_job(self) -> int:
        """Return the highest number of a job or a campaign, or 0 if there was none."""
        return max((each.job_id for each in self.find(events.JobOpened)), default=0)

    def earned_wei(self) -> dict[str, int]:
        """Return the rewards that each account has claimed."""
        earned = Counter[str]()
        for claimed in self.find(events.Claimed):
            earned[claimed.account] += claimed.amount
        return dict(earned)


def read_history(folder: HostFolder, report: Listener) -> OldHistory:
    """Return the history of the chain in a host's folder. A warning says so if that chain is damaged."""
    addresses = Deployment.load(folder.deployment_file).addresses
    label = hosted_url.label_of(folder.identity().public_key)
    file = folder.path / "chain" / "chain.sqlite"
    with copy_of(file, folder.path.parent) as copy:
        try:
            found = _read_chain(copy.parent, label)
        except Exception as error:  # noqa: BLE001  py-evm raises all kinds of errors for a damaged database
            caches = [each for pattern in _CACHES for each in folder.path.glob(f"{pattern}/{label}-*.sqlite")]
            readable = [logs for each in caches if (logs := _read_cache(each, folder))]
            found = max(readable, key=lambda each: (each.now, len(each.logs)), default=_Logs(label, [], 0))
            outcome = "its events are read from a node's copy" if found.logs else "no node has a copy of its events"
            report(Notice(f"WARNING: {file} is damaged ({error}), and {outcome}"))
    decoded = _decode(found.logs, {each.lower() for each in addresses.values()})
    return OldHistory(found.chain, f"{found.chain}-{addresses['JobEscrow']}", found.now, decoded)


def _read_chain(directory: Path, label: str) -> _Logs:
    with closing(ChainDatabase.open(directory)) as database:
        chain = EvmChain.open(database, HOSTED_CHAIN, 0, {})
        logs = [
            _RawLog(
                block.header.block_number,
                block.header.timestamp,
                f"0x{log.address.hex()}",
                [topic.to_bytes(32) for topic in log.topics],
                log.data,
            )
            for block in chain.used_blocks(0, chain.head.block_number)
            for receipt in block.receipts
            for log in receipt.logs
        ]
        genesis = chain.block(0)
        if not (logs and genesis):  # even deploying the contracts leaves some
            raise ValueError("it is empty")
        return _Logs(f"{label}-{genesis.header.hash[:4].hex()}", logs, chain.head.timestamp)


def _read_cache(file: Path, folder: HostFolder) -> _Logs | None:
    """Return the logs in a node's event store, or None if that is damaged too."""
    logs = []
    with copy_of(file, folder.path.parent) as copy, closing(sqlite3.connect(copy)) as database:
        try:
            for block, time, text in database.execute(
                "SELECT block, timestamp, raw FROM logs ORDER BY block, position"
            ):
                raw = json.loads(text)
                data, *topics = (bytes.fromhex(each[2:]) for each in (raw["data"], *raw["topics"]))
                logs.append(_RawLog(block, time, raw["address"].lower(), topics, data))
        except sqlite3.DatabaseError, ValueError, KeyError:
            return None
    return _Logs(file.stem.rpartition("-")[0], logs, logs[-1].timestamp) if logs else None


def _decode(logs: Iterable[_RawLog], contracts: set[str]) -> list[ContractEvent]:
    kinds = {layout_of(kind).signature: kind for kind in (*_JOB_EVENTS, *_CAMPAIGN_EVENTS)}
    decoded: list[ContractEvent] = []
    for index, log in enumerate(logs):
        if log.address in contracts and log.topics and (kind := kinds.get(log.topics[0])):
            fields = layout_of(kind).decode(log.topics[1:], log.data)
            fields |= {"block": log.block, "block_hash": b"", "tx_hash": b"", "tx_index": 0, "log_index": index}
            decoded.append(kind(**fields, timestamp=log.timestamp))
    return decoded

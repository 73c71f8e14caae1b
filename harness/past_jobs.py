"""A network's past, written straight into an event store's file: jobs that have ended, with made-up contents."""

import contextlib
import sqlite3
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from eth_abi.abi import encode
from eth_utils.abi import collapse_if_tuple

from hydra_node.chain.abi import artifacts
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.enums import Kind, Role, State
from hydra_node.chain.events.layouts import layout_of, layouts_in
from hydra_node.chain.events.logs import LogRecord
from hydra_node.chain.events.store import _row

FIRST_JOB = 1_000_000  # so that no real job has the same number
_DOCUMENT = "bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku"
CERTIFICATES = 20
_PLACEHOLDER = 0xABCDEF123456  # for the numbers of a job and its vote
_FIRST_POSITION = 1_000  # after the real logs of the block


def _course(trainer: str, validator: str) -> Iterator[tuple[type[ContractEvent], dict[str, Any]]]:
    """Yield the events of one job, with the fields that are not zero."""
    wallets = {Role.TRAINER: trainer, Role.VALIDATOR: validator}
    stakes = [{"role": role, "operator": wallet, "amount": 1} for role, wallet in wallets.items()]
    yield events.JobOpened, {"kind": Kind.TRAINING}
    yield events.JobUpdated, {"state": State.FORMING, "kind": Kind.TRAINING}
    yield from ((kind, {}) for kind in (events.TrainingOpened, events.DrawRequested, events.CommitteeDrawn))
    yield events.Accepted, {"validator": validator, "draw": 1}
    yield events.JobUpdated, {"state": State.ACTIVE, "kind": Kind.TRAINING, "started_at": 1}
    yield events.TrainerJoined, {"trainer": trainer}
    yield from ((events.Allocated, stake) for stake in stakes)
    yield from ((kind, {}) for kind in (events.Seated, events.Restarted))
    yield from ((events.Certified, {}) for _ in range(CERTIFICATES))
    yield from ((kind, {}) for kind in (events.RoundOpened, events.VoteOpened))
    for kind in (events.Reported, events.BallotCommitted, events.BallotRevealed):
        yield kind, {"validator": validator}
        yield events.VoteRescheduled, {}
    for outcome in (events.ResultProposed, events.RoundSettled):
        yield outcome, {"evidence_cid": _DOCUMENT, "last": True}
    yield events.FeePaid, {"account": validator}
    yield events.JobUpdated, {"state": State.SETTLED, "kind": Kind.TRAINING, "started_at": 1, "ended_at": 1}
    yield events.JobEnded, {"state": State.SETTLED}
    yield from ((events.Released, stake) for stake in stakes)
    yield events.Claimed, {"account": trainer}


def _value(param: Any, given: Mapping[str, Any]) -> Any:
    name, kind = artifacts.field_name(param["name"]), param["type"]
    if name in given:
        return given[name]
    if kind.endswith("]"):
        return []
    if kind == "tuple":
        return [_value(each, given) for each in param["components"]]
    return {"address": "0x" + "11" * 20, "string": "", "bytes": b"", "bytes32": bytes(32), "bool": False}.get(kind, 0)


def _encode(params: Mapping[str, Any], given: Mapping[str, Any]) -> str:
    types = [collapse_if_tuple(each) for each in params.values()]
    return encode(types, [_value(each, given) for each in params.values()]).hex()


def _log(deployment: Deployment, kind: type[ContractEvent], given: Mapping[str, Any]) -> dict[str, Any]:
    layout = layout_of(kind)
    given = {"job_id": _PLACEHOLDER, "vote_id": _PLACEHOLDER, **given}
    contract = next(name for name in deployment.addresses if layout.signature in layouts_in(name))
    topics = [layout.signature.hex(), *(_encode({name: param}, given) for name, param in layout.topics.items())]
    return {
        "address": deployment.address(contract).lower(),
        "topics": [f"0x{topic}" for topic in topics],
        "data": f"0x{_encode(layout.data, given)}",
        "blockNumber": hex(deployment.block),
        "blockHash": "0x" + "22" * 32,
        "transactionHash": "0x" + "33" * 32,
        "transactionIndex": hex(_FIRST_POSITION),
    }


def add_past_jobs(file: Path, deployment: Deployment, count: int, *, trainer: str, validator: str) -> range:
    """Add ended jobs in which two wallets took part, and return their numbers.

    They go into the deployment's first block, so the store must have moved its anchor, or it would read that again.
    """
    template = [_log(deployment, kind, given) for kind, given in _course(trainer, validator)]
    numbers = range(FIRST_JOB, FIRST_JOB + count)

    def rows() -> Iterator[tuple[int, int, int, str]]:
        logs = ((number, log) for number in numbers for log in template)
        for position, (number, log) in enumerate(logs, _FIRST_POSITION):
            *place, raw = _row(LogRecord(log | {"logIndex": hex(position)}, timestamp=1))
            yield place[0], place[1], place[2], raw.replace(f"{_PLACEHOLDER:064x}", f"{number:064x}")

    with contextlib.closing(sqlite3.connect(file)) as db, db:
        db.executemany("INSERT INTO logs VALUES (?, ?, ?, ?)", rows())
    return numbers

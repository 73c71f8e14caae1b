"""What the page reads of the chain's history does not grow with the number of earlier submissions."""

import contextlib
import sqlite3
import sys
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest
from eth_utils.address import to_checksum_address

from harness import past_jobs
from hydra_node.campaigns.contributing.admission import find_admission
from hydra_node.campaigns.contributing.submit import reveal_due_submissions
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.contracts import actions
from hydra_node.chain.enums import Kind, State
from hydra_node.chain.events import store
from hydra_node.chain.events.archive import INDEXES, Archive
from hydra_node.chain.events.logs import LogDecoder, LogRecord
from hydra_node.daemon.duty_list import DutyList
from hydra_node.gateway.data import budget
from hydra_node.gateway.data import relayer as module
from hydra_node.gateway.data.budget import BudgetedRelayer, ResourceAmounts
from hydra_node.gateway.data.relayer import DAY_SECONDS, REVISITED_PER_TICK, RelayedSubmission
from hydra_node.gateway.data.uploads import RelayRefusedError
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.protocol.campaigns.budget_queue import expire_overdue
from tests.support.events import FakeHistory

CAMPAIGN, ITEMS = 1, 5
PAGE = to_checksum_address("0x" + "77" * 20)
CONTRACTS = {"JobEscrow": "0x" + "01" * 20, "SubmissionRegistry": "0x" + "02" * 20}


def person(number: int) -> str:
    return to_checksum_address(f"0x{number + 1:040x}")


def record(number: int, people: int) -> RelayedSubmission:
    """Return the page's record of the submission with this number, which counts from 0."""
    cid, account = str(Cid.of(Multicodec.RAW, b"%d" % number)), person(number % people)
    opening = (bytes(32), ITEMS, cid, bytes(32), number.to_bytes(32))
    return RelayedSubmission(*opening, f"id{number}", CAMPAIGN, account, 100, 0, "school", account)


class Page:
    """A relayer with so many revealed submissions, all of whose events are in the archive.

    Attributes:
        work: The events that the archive has decoded, and the hundreds of instructions that SQLite has run.
    """

    def __init__(self, folder: Path, count: int, people: int = 4) -> None:
        self.work = 0
        self.records = [record(number, people) for number in range(count)]
        self.history: Any = FakeHistory()
        self.history.is_hosted = True
        self._database = sqlite3.connect(":memory:")
        self._database.executescript(store._SCHEMA.format(first=0) + INDEXES)
        self._blocks = 0
        job = {"state": State.ACTIVE, "kind": Kind.CAMPAIGN, "work_end": 7 * DAY_SECONDS, "reward": 10**6}
        self._store(events.JobUpdated, **job)
        self._store(events.CampaignOpened, price=1, max_items=ITEMS, max_submissions=15_000, max_total_items=10**5)
        for number in range(people):
            self._store(events.Invited, invitation=person(number), max_items=10**4)
        for number, each in enumerate(self.records, 1):
            fields = {"submission_id": CAMPAIGN << 32 | number, "contributor": each.account, "item_count": ITEMS}
            self._store(events.Committed, **fields, commitment=each.commitment, payer=PAGE, invitation=each.account)
            self._store(events.Revealed, **fields, cid=each.cid)
        self._database.set_progress_handler(self._count, 100)
        self.archive = Archive(self._blocks, lambda: contextlib.nullcontext(self._database), self._decode)
        self._decoder = LogDecoder(MagicMock(), CONTRACTS)
        self.history.replace_all(self.archive, [], sys.maxsize - 2)

        self.client = MagicMock(history=self.history, address=PAGE)
        self.client.submissions.intake.return_value = MagicMock(submissions=count, item_count=ITEMS * count)
        self.client.rpc.balance_of.return_value = self.client.token.balance_of.return_value = 10**30
        self.host = MagicMock(directory=folder)
        self.relayer = BudgetedRelayer(self.host, self.client, ResourceAmounts(10**30, 10**30, 4 * 100 * (count + 1)))
        self.relayer._store = MagicMock(pending=lambda: {each.id: asdict(each) for each in self.records})
        self.relayer._load()

    def emit(self, kind: type[ContractEvent], **fields: Any) -> None:
        """Add a recent event."""
        self.history.replace_from(self._blocks + 1, [self._decode(self._log(kind, fields))], sys.maxsize - 2)

    def _log(self, kind: type[ContractEvent], fields: dict[str, Any]) -> LogRecord:
        self._blocks += 1
        deployment = MagicMock(addresses=CONTRACTS, address=CONTRACTS.get, block=self._blocks)
        return LogRecord(past_jobs._log(deployment, kind, {"job_id": CAMPAIGN} | fields) | {"logIndex": "0x0"}, 0)

    def _store(self, kind: type[ContractEvent], /, **fields: Any) -> None:
        self._database.execute("INSERT INTO logs VALUES (?, ?, ?, ?)", store._row(self._log(kind, fields)))

    def _count(self) -> int:
        self.work += 1
        return 0

    def _decode(self, log: LogRecord) -> ContractEvent | None:
        self.work += 1
        return self._decoder.event(log)


@pytest.fixture(autouse=True)
def no_chain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "chain_name", lambda _rpc: "chain")
    monkeypatch.setattr(module, "finality_seconds", lambda _client: 0)
    monkeypatch.setattr(budget, "market_fees", lambda _rpc: MagicMock(limit=1))
    monkeypatch.setattr(actions, "max_submission_fee", lambda *_, **__: 0)


def actions_of(page: Page) -> dict[str, Callable[[], object]]:
    """Return what the page's process does for each upload, poll or tick."""
    new = record(len(page.records), people=1)
    return {
        "upload": lambda: (page.relayer._find_repeated(new), page.relayer._admit(new)),
        "admission": lambda: find_admission(page.history, CAMPAIGN, person(0)),
        "status": lambda: page.relayer.status(page.records[0]),
        "tick": page.relayer._due_steps,
        "commit": lambda: expire_overdue(page.client, CAMPAIGN),
        "reveal duty": lambda: reveal_due_submissions(page.host, page.client, CAMPAIGN),
        "duties": DutyList(page.host.directory, page.client, PAGE)._all,
    }


def test_ten_times_the_submissions_take_no_more_work(tmp_path: Path) -> None:
    def work_of(count: int) -> dict[str, int]:
        page = Page(tmp_path, count, people=count // 8)
        work = {}
        for name, action in actions_of(page).items():
            action()
            page.history.extend_archive(page.archive)  # which empties the cache, as every thousandth event does
            page.work = 0
            action()
            work[name] = page.work
        return work

    few, many = work_of(32), work_of(320)
    assert {name: work for name, work in many.items() if work > 1.2 * few[name] + 3} == {}


def test_resting_submissions_keep_their_charges_and_get_their_turn(tmp_path: Path) -> None:
    page = Page(tmp_path, count=3 * REVISITED_PER_TICK)
    fitting = record(len(page.records), people=1)
    page.relayer._admit(fitting)
    with pytest.raises(RelayRefusedError, match="disk budget"):
        page.relayer._admit(replace(fitting, size=fitting.size + 1))

    page.emit(events.Revoked, submission_id=CAMPAIGN << 32 | len(page.records))
    steps = [step for _ in range(3) for step in page.relayer._due_steps().values()]
    steps[0]()
    page.host.store.discard.assert_called_once_with(Cid.parse(page.records[-1].cid))
    assert find_admission(page.history, CAMPAIGN, page.records[-1].account).invitation.used_items == 11 * ITEMS


def test_each_person_is_paid_once_and_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = Page(tmp_path, count=3 * REVISITED_PER_TICK, people=2 * REVISITED_PER_TICK)
    monkeypatch.setattr(module, "claim", claim := MagicMock())
    monkeypatch.setattr(page.relayer, "_result", lambda _campaign: (MagicMock(), MagicMock()))
    for step in page.relayer._due_steps().values():
        step()
    assert sorted(call.args[2] for call in claim.call_args_list) == sorted({each.account for each in page.records})
    assert not page.relayer._due_steps()


def test_uploads_whose_commitments_fail_use_up_their_invitation(tmp_path: Path) -> None:
    page = Page(tmp_path, count=1)
    page.emit(events.Invited, invitation=person(9), max_items=ITEMS)
    for number in range(1, 1 + budget.INVITATION_FILLS):
        failed = replace(record(number, people=1), account=person(9), invitation=person(9), size=0)
        page.relayer.submissions[failed.id] = page.relayer._admit(failed)
    with pytest.raises(RelayRefusedError, match="no more fees"):
        page.relayer._admit(replace(failed, id="one more"))

"""Terms and withdrawals follow a campaign's rows into every dataset that is made from them."""

from dataclasses import replace
from unittest.mock import MagicMock

import pytest

from hydra_node import Client, Config
from hydra_node.chain.bindings.events import Revoked
from hydra_node.datasets import campaign_manifest, exporting, importing, items, sharded
from hydra_node.datasets.campaign_manifest import Manifest, Reference
from hydra_node.datasets.columns import Column
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.jobs.inputs import JobInputs, confirm_data
from hydra_node.jobs.planning.drafting import gather
from hydra_node.protocol.campaigns.table_conversion import table_to_items
from hydra_node.storage.withdrawals import apply_withdrawals, network_name
from tests.support.events import FakeHistory, make_event
from tests.support.ipfs.datasets import Memory, entry_of

COLUMNS = (Column("text", "text", shape=(60,)),)
CONSENT = "For research only."
SKIPPING = ReadOptions(personal_data="skip")  # which shifts the rows of a copy


def chain(*revoked: int, escrow: str = "0xEscrow") -> MagicMock:
    history = FakeHistory(*(make_event(Revoked, submission_id=each, log_index=each) for each in revoked))
    return MagicMock(history=history, rpc=MagicMock(chain_id=1, host_key=None), escrow=MagicMock(address=escrow))


def campaign(ipfs, submissions: dict[int, list[str]], **fields):
    entries = []
    for number, texts in submissions.items():
        payload = ipfs.add(items.pack([items.encode(COLUMNS, {"text": text}) for text in texts]))
        entries.append(entry_of(payload, number, tuple(range(len(texts)))))
    fields = {"license": "CC-BY-NC-4.0", "consent": CONSENT, "network": network_name(chain())} | fields
    return campaign_manifest.save(ipfs, Manifest(columns=COLUMNS, rule="", entries=tuple(entries), **fields))


def bought(ipfs):
    return campaign(ipfs, {1: ["write to ada@gmail.com", "by ada"], 2: ["by bob", "also by bob"], 3: ["by cy"]})


def copied(ipfs):
    return importing.create(ipfs, str(bought(ipfs)), SKIPPING, license_name="none", report=print)


def combined(ipfs):
    own = sharded.write(ipfs, COLUMNS, [{"text": "by the sponsor"}], license_name="MIT")
    sources = {"own": str(own), "copy": str(copied(ipfs)), "bought": str(bought(ipfs))}
    return gather(ipfs, sources, ReadOptions(), license_name="none", report=print)


def as_reference(ipfs):
    with importing.scan(ipfs, str(bought(ipfs)), SKIPPING, print, publishes=True) as table:
        places, examples = zip(*table_to_items(table, COLUMNS), strict=True)
        reference = Reference(ipfs.add(items.pack(examples)), len(examples), table.lineage_of(places))
    return campaign(ipfs, {9: ["by dee"]}, reference=reference, license="MIT", consent="For anything.")


@pytest.mark.parametrize("make", [bought, copied, combined, as_reference])
def test_withdrawn_rows_leave_and_the_terms_stay(make) -> None:
    ipfs = Memory()
    data = sharded.open_dataset(ipfs, make(ipfs))
    assert apply_withdrawals(ipfs, data.cid, chain(7), print).cid == str(data.cid)
    for submission, name in {2: "bob", 3: "cy"}.items():
        expected = [row for row in data if name not in row["text"]]
        told = []
        current = apply_withdrawals(ipfs, data.cid, chain(submission), told.append)
        assert f"left out {len(data) - len(expected)} item" in str(told[0])
        assert current.identity == str(data.cid)
        data = sharded.open_dataset(ipfs, importing.dataset_cid(current.cid))
        assert list(data) == expected
    assert f"CC-BY-NC-4.0, and agreed:\n\n> {CONSENT}" in exporting.describe(data)


@pytest.mark.parametrize("client", [None, chain(2, escrow="0xAnother")], ids=["offline", "another network"])
def test_without_its_chain_a_job_needs_confirmation(client, tmp_path) -> None:
    ipfs, told = Memory(), []
    current = apply_withdrawals(ipfs, bought(ipfs), client, told.append)
    assert current.cid == str(bought(ipfs)) and "may hold withdrawn items" in str(told[0])
    session = replace(Client(Config(home=tmp_path)).session, agrees=lambda _: False)
    with pytest.raises(HydraError, match="may have withdrawn"):
        confirm_data(session, JobInputs({}, [], datasets={"data": current}))


def test_a_dataset_can_be_withdrawn_entirely() -> None:
    ipfs = Memory()
    with pytest.raises(HydraError, match="every item"):
        apply_withdrawals(ipfs, bought(ipfs), chain(1, 2, 3), print)


def test_a_copy_cannot_change_the_license_that_contributors_gave() -> None:
    ipfs = Memory()
    with pytest.raises(HydraError, match="under the license CC-BY-NC"):
        importing.create(ipfs, str(bought(ipfs)), SKIPPING, license_name="CC0-1.0", report=print)

"""Each network has its own block store, so that joining one shows it nothing that was stored before."""

from pathlib import Path

import pytest

from hydra_node import Client, Config, HydraError, JobRequest
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.datasets.lineage import DataTerms, Lineage, RowOrigin
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.storage.datasets import earlier_store_of


def test_a_dataset_from_before_joining_is_pulled_but_not_served(tmp_path: Path, monkeypatch) -> None:
    config = Config(home=tmp_path / "home")
    file = tmp_path / "rows.csv"
    file.write_text("x,label\n" + "".join(f"{x / 7},{'low' if x < 30 else 'high'}\n" for x in range(60)))
    dataset = Client(config).create_dataset(file)
    dataset.export(tmp_path / "before.csv")

    monkeypatch.setattr(Session, "joined_network", "network-later")
    client = Client(config)
    assert client.dataset(dataset.cid).export(tmp_path / "after.csv") == 60
    assert (tmp_path / "after.csv").read_bytes() == (tmp_path / "before.csv").read_bytes()
    with pytest.raises(HydraError, match=f"before this machine joined.*dataset pull {dataset.cid}"):
        client.plan_job(JobRequest(model="mlp", data=dataset.cid), local=True)
    assert not WalletNode(client.session).block_store().has(Cid.parse(dataset.cid))


def test_contributed_rows_from_before_joining_are_not_pulled_without_their_withdrawals(tmp_path, monkeypatch) -> None:
    client = Client(Config(home=tmp_path / "home"))
    store = WalletNode(client.session).block_store()
    lineage = Lineage.of([DataTerms("MIT")], [RowOrigin("earlier", 1 << 32)])
    cid = sharded.write(StoreClient(store), [Column("x", "number")], [{"x": 1.0}], license_name="MIT", lineage=lineage)
    store.pin(cid)

    monkeypatch.setattr(Session, "joined_network", "network-later")
    assert earlier_store_of(client.session, cid) is None
    monkeypatch.setattr(Session, "host_key", bytes(32))
    with pytest.raises(HydraError, match=f"earlier network.*dataset pull {cid}"):
        client.dataset(str(cid)).export(tmp_path / "rows.csv")
    assert not (tmp_path / "rows.csv").exists()

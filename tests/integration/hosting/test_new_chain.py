"""The background nodes of members follow their host onto a new chain, without being asked and without a failure."""

import pytest

from hydra_node import Client, Config
from hydra_node.daemon import LOG_FILE
from hydra_node.session.node import WalletNode, network_and_account
from hydra_node.session.registry import find_daemon
from tests.support.computers import eventually
from tests.support.hosting import hosted

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
PATIENCE_SECONDS = 100


def test_a_trainer_and_a_node_that_only_serves_move_to_the_new_chain(tmp_path):
    with hosted(tmp_path / "host") as host:
        ann, bob = (host.member(tmp_path / name, name) for name in ("ann", "bob"))
        folders = [WalletNode(each.session).folder for each in (ann, bob)]
        former = network_and_account(ann.session.reader)["network"]

        def networks():
            return {(daemon := find_daemon(folder)) and daemon.serves["network"] for folder in folders}

        try:
            ann.volunteer.start()
            bob.volunteer.start(train=False)
            eventually(lambda: networks() == {former}, "nodes on the first chain")
            host.network.backup(tmp_path / "backup.zip")
            host.network.stop()
            host.folder.path.rename(tmp_path / "lost")
            host.network.start(restore=tmp_path / "backup.zip", address="127.0.0.1", at_boot=False)

            current = network_and_account(Client(Config.load(home=host.home)).session.reader)["network"]
            assert current != former
            eventually(lambda: networks() == {current}, "nodes on the new chain", PATIENCE_SECONDS)
        finally:
            ann.volunteer.stop()
            bob.volunteer.stop()
        for folder in folders:
            log = (folder / LOG_FILE).read_text(encoding="utf-8")
            assert "about to join the new one" in log and "Traceback" not in log

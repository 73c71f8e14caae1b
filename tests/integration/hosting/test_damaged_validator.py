"""A host whose validator cannot score says why and stops its clock, until the validator has repaired its files."""

import pytest

from hydra_node import CampaignRequest
from hydra_node.daemon import background
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.campaigns.documents import download_policy, policy_source
from hydra_node.storage.datasets import run_with_peers
from tests.integration.hosting.test_collections import WORDS, wait_for
from tests.support.hosting import hosted

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def test_the_clock_waits_until_the_sponsor_has_replaced_a_damaged_block(tmp_path):
    sentences = tmp_path / "sentences.txt"
    sentences.write_text("\n".join(f"{first} {second} sasa" for first in WORDS for second in WORDS))
    with hosted(tmp_path / "home") as host:
        member = host.member(tmp_path / "member", "Ada", may_sponsor=True)
        try:
            member.create_campaign(CampaignRequest(prompts=sentences, hours=0.05, items=100, encoder="none"))
        finally:
            member.volunteer.stop()
        member.session.reader.history.refresh()
        source = policy_source(member.session.reader.history, 1)
        policy = run_with_peers(member.session, lambda ipfs: download_policy(ipfs, *source))
        assert policy.license == "Only for this group"
        prompts = Cid.parse(policy.prompts.cid)

        host.network.stop()
        for block in host.home.rglob(prompts.digest.hex()):
            block.write_bytes(b"?" + block.read_bytes()[1:])
        host.network.start()

        def problems():
            return " ".join(host.network.status().problems)

        wait_for(lambda: "prompts of campaign 1 is damaged" in problems() and "clock stands still" in problems())

        def is_repaired():
            return "damaged" not in problems() and "clock stands still" not in problems()

        try:
            background.ensure_running(member.session)
            wait_for(is_repaired)
        finally:
            member.volunteer.stop()
        [store] = host.home.glob("host/validator/nodes/*/*/store")
        assert BlockStore(store).is_intact(prompts)

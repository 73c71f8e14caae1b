"""A gateway's options decide which job it trains, and what its page offers before anybody types."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import requests

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts import actions
from hydra_node.gateway.data.relayer import CLOSING_SECONDS
from hydra_node.protocol.campaigns.policy import MIN_ITEMS
from tests.support.browser import Background, sponsored
from tests.support.chain.committee import JOB, form_committee
from tests.support.computers import eventually
from tests.support.gateway import running_gateway
from tests.support.validator.validators import HYDRA, World, running_world

pytestmark = pytest.mark.slow
VISITOR = "0x" + "1" * 40


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0)


@pytest.fixture
def peer(world: World) -> Iterator[str]:
    """The address of a sponsor with an open campaign."""
    world.fund("sponsor", "gateway")
    background = Background()
    try:
        with background.entered(sponsored(world)) as (host, campaign):
            form_committee(world.client("sponsor"), campaign)
            yield str(host.address)
    finally:
        background.close()


def test_a_gateway_tries_only_its_job_and_outlasts_it(world: World, peer: str) -> None:
    sponsor = world.client("sponsor")
    for _ in range(2):  # their specs are invalid
        actions.open_job(sponsor, JOB, TrainingTerms(1, HYDRA, 10, 1, seats=8))
    with running_gateway(world, "gateway", peer, "--job", "3") as gateway:
        log = world.folder / "gateway" / "events.jsonl"
        eventually(lambda: "no longer trains job 3" in log.read_text(), "the end of the job")
        assert "job 3: " in log.read_text() and "job 2" not in log.read_text()
        assert requests.get(f"http://127.0.0.1:{gateway.port}/data/campaigns", timeout=30).ok
    with pytest.raises(AssertionError, match="1 is a campaign"), running_gateway(world, "gateway", peer, "--job", "1"):
        pass


@pytest.mark.parametrize("budget", [4, 24])
def test_a_page_learns_at_once_what_the_budget_pays_for_and_until_when(world: World, peer: str, budget: int) -> None:
    with running_gateway(world, "gateway", peer, "--relay-budget", str(budget)) as gateway:
        url = f"http://127.0.0.1:{gateway.port}/data/campaigns"
        eventually(lambda: requests.get(url, timeout=30).json()["campaigns"], "the campaign")
        admission = requests.get(f"{url}/1/admission?account={VISITOR}", timeout=30).json()
        (campaign,) = requests.get(url, timeout=30).json()["campaigns"]
    client = world.client("gateway")
    client.history.refresh()
    assert campaign["seconds"] == client.escrow.job(1).work_end - client.history.now - CLOSING_SECONDS

    def fits(count: int) -> bool:
        cost = client.submissions.terms(1).bond + actions.max_submission_fee(client, 1, count, invited=False)
        return 4 * cost <= budget * HYDRA

    assert fits(MIN_ITEMS) == (budget > 4)
    if fits(MIN_ITEMS):
        assert fits(admission["room"]) and not fits(admission["room"] + 1)
    else:
        assert "share of the gateway's token budget" in admission["refusal"]

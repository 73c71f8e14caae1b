"""What following the chain costs, in requests and in decoded events, and that the archive changes no answer."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
from msgspec.structs import fields

from harness import past_jobs
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import ContractEvent, JobEvent
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import projection_of, running_jobs
from hydra_node.chain.events import store
from hydra_node.chain.events.index import EventIndex
from hydra_node.chain.events.logs import RECENT_BLOCKS, EventLog
from hydra_node.chain.rpc.client import Rpc
from hydra_node.devnet.chains import ChainNotInstalledError, ChainSpec, launch
from tests.support.chain.committee import CAMPAIGN, JOB
from tests.support.chain.fault_proxy import FaultProxy, Plan
from tests.support.chain.faults import Reply, forward, replica
from tests.support.chain.history import read_events
from tests.support.chain.network import Network

pytestmark = pytest.mark.slow

HYDRA = 10**18
WALLETS = {"trainer": "0x" + "44" * 20, "validator": "0x" + "55" * 20}


@pytest.fixture(scope="module")
def public(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    folder = tmp_path_factory.mktemp("public")
    try:
        chain = launch(ChainSpec("anvil", block_time=0, chain_id=84532), folder / "chain.log")
    except ChainNotInstalledError as missing:
        pytest.skip(str(missing))
    with chain:
        network = Network(chain, folder)
        mine(network, 2 * store.DEPTH)
        yield network


def mine(network: Network, blocks: int) -> None:
    network.rpc.request("anvil_mine", hex(blocks))


def reader(network: Network, folder: Path, url: str = "") -> ChainClient:
    """Return a client as a new process would have it."""
    client = ChainClient(Rpc(url or network.url), network.deployment, state_dir=folder)
    client.history.refresh()
    return client


def add_past(network: Network, folder: Path, count: int) -> range:
    reader(network, folder).history.close()
    (file,) = (folder / "events").glob("*.sqlite")
    return past_jobs.add_past_jobs(file, network.deployment, count, **WALLETS)


def test_a_restart_decodes_nothing_of_ended_jobs(public: Network, tmp_path: Path) -> None:
    running = actions.open_job(public.client(tokens=100 * HYDRA), JOB, CAMPAIGN)
    mine(public, 3 * store.DEPTH)
    ended = add_past(public, tmp_path, 200)

    client = ChainClient(public.rpc, public.deployment, state_dir=tmp_path)
    with patch.object(client.events, "event", wraps=client.events.event) as decode:
        client.history.refresh()
        assert max(running_jobs(client.history)) == running
        assert lifecycle.job_state(client.history, ended[7]).ended_at
    assert decode.call_count < 10


def test_the_archive_answers_like_memory(public: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MAX_LOADED_EVENTS", 1)
    add_past(public, tmp_path, 3)
    history = reader(public, tmp_path).history
    sponsor = public.client(tokens=100 * HYDRA)
    for blocks in (3 * store.DEPTH, 3 * store.DEPTH, 0):  # a job ends in another part of the history than it began in
        for job_id in list(running_jobs(history))[-1:]:
            if lifecycle.job_state(history, job_id).sponsor == sponsor.address:
                sponsor.settlements.cancel(job_id)
        actions.open_job(sponsor, JOB, CAMPAIGN)
        mine(public, blocks)
        history.refresh()
        projection_of(history)

    everything = history.all()
    memory = EventIndex()
    memory.replace_from(0, everything, history.latest_block_number)
    assert projection_of(history) == projection_of(memory)  # type: ignore[arg-type]
    assert running_jobs(history) == running_jobs(memory)  # type: ignore[arg-type]
    for event in everything:
        kind = type(event)
        for field in fields(kind)[len(fields(ContractEvent)) :]:
            values = {field.name: getattr(event, field.name)}
            if isinstance(values[field.name], int | str | bytes):
                assert history.find(kind, **values) == memory.find(kind, **values)
                if isinstance(event, JobEvent):
                    jobs = sorted(each.job_id for each in memory.find(type(event), **values))
                    assert sorted(history.job_ids(type(event), **values)) == jobs
                assert history.latest(kind, before=event, **values) == memory.latest(kind, before=event, **values)
    assert history.find(events.JobOpened, job_id=-1) == history.find(events.JobOpened, sponsor="nobody") == []


def test_an_empty_block_of_a_single_node_costs_one_request(anvil_network: Network, tmp_path: Path) -> None:
    with FaultProxy(anvil_network.url, Plan()) as proxy:
        history = reader(anvil_network, tmp_path, proxy.url).history
        proxy.requests.clear()
        for _ in range(5):
            mine(anvil_network, 1)
            history.poll()
        assert proxy.requests == {"eth_getBlockByNumber": 5}


def test_a_poll_stores_no_gap_and_outlasts_a_lagging_node(public: Network, tmp_path: Path) -> None:
    sponsor = public.client(tokens=100 * HYDRA)
    with FaultProxy(public.url, Plan()) as proxy:
        history = reader(public, tmp_path, proxy.url).history
        behind = history.latest_block_number
        opened = actions.open_job(sponsor, JOB, CAMPAIGN)
        proxy.plan.rule = lambda each: replica(behind, each) if each.method == "eth_getLogs" else forward(each)
        for _ in range(3):
            mine(public, 100)
            history.poll()

        gaps = [True]
        proxy.plan.rule = lambda each: (
            Reply({"result": each.answer()["result"][-1:]})
            if each.method == "eth_getLogs" and gaps and gaps.pop()
            else forward(each)
        )
        mine(public, 1)
        history.poll()
        assert history.find(events.JobOpened, job_id=opened)
        assert history.all(behind) == read_events(EventLog(public.rpc, public.deployment), behind)


# Last, because it lengthens the chain that the other tests read.
def test_a_poll_costs_a_few_requests_however_many_blocks_have_passed(public: Network, tmp_path: Path) -> None:
    sponsor = public.client(tokens=100 * HYDRA)
    with FaultProxy(public.url, Plan()) as proxy:
        history = reader(public, tmp_path, proxy.url).history
        proxy.requests.clear()
        polls = 2 * RECENT_BLOCKS // 30
        for number in range(polls):
            if number == 5:
                opened = actions.open_job(sponsor, JOB, CAMPAIGN)
            mine(public, 30)
            history.poll()
        assert history.find(events.JobOpened, job_id=opened, final=True)
        assert proxy.requests.total() <= 3.2 * polls
        assert "eth_call" not in proxy.requests

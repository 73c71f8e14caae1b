"""What a node costs while it waits: `python -m benchmarks.idle [--jobs N] [--seconds S] [--json PATH]`.

A trainer and a validator run as real processes, the trainer with a CPU limit so that its job lasts. The chain is Anvil
with a public chain's ID, blocks of 2 s and the profile `testnet`, whose windows are shorter than those of `public`.
Both nodes have taken part in 5,000 jobs that have ended. Those are synthetic: their events are written into the event
stores, with what else a node keeps of a job. The benchmark restarts both nodes, lets them wait, and opens a real job.

    start_cpu_seconds   CPU time of the process and its children, until 10 s after it is ready
    requests_per_day    JSON-RPC requests, counted by a proxy for some minutes and extrapolated
    memory              resident memory after the wait
    window_used         the share of its window that the idle validator needed to accept its seat
    missed_windows      draws that passed without its answer

The cases `trainer working` and `validator working` count the requests while the job trains, with its transactions.
"""

import argparse
import asyncio
import contextlib
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

import aiohttp
import numpy as np
import psutil
from aiohttp import web

from benchmarks.support import result
from benchmarks.support.result import Row
from examples.demo.cluster import NODE, SPONSOR, STAKE, Cluster, Node
from harness import past_jobs
from hydra_node.chain.bindings.events import Accepted, CommitteeDrawn
from hydra_node.chain.contracts.plan import Parameters, Profile
from hydra_node.chain.events.store import DEPTH
from hydra_node.daemon.duty_list import Duty, DutyList, DutyRole
from hydra_node.devnet import chains
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_validator.committee.retention import pin_permanently

MODE = result.Mode.PAID
TRAINER, VALIDATOR = "trainer", "validator"
CHAIN = chains.ChainSpec("anvil", block_time=2, chain_id=84532)
# The overrides spare the wait for stake to mature, the internet for drand, and a large machine.
PARAMETERS = Parameters(Profile.TESTNET, maturity_seconds=0, drand_key="", max_memory_bytes=0, max_disk_bytes=0)
JOB = ("--model=mlp", "--steps=10000", "--batch=6400", "--no-early-stopping", "--min-trainers=1")
TERMS = ("--reward=100 HYDRA", "--yes")
SETTLING_SECONDS = 10
DAY_SECONDS = 86_400


@contextlib.asynccontextmanager
async def counting_proxy(url: str, requests: Counter[str]) -> AsyncIterator[str]:
    """Forward the requests for URL/NAME to a chain, count them by name, and yield the proxy's URL."""

    async def forward(request: web.Request) -> web.Response:
        requests[request.match_info["name"]] += 1
        async with session.post(url, json=await request.json()) as response:
            return web.json_response(await response.json())

    application = web.Application()
    application.router.add_post("/{name}", forward)
    runner = web.AppRunner(application)
    async with aiohttp.ClientSession() as session:
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            yield f"http://127.0.0.1:{runner.addresses[0][1]}"
        finally:
            await runner.cleanup()


def family(cluster: Cluster, name: str) -> list[psutil.Process]:
    parent = psutil.Process(cluster[name].process.pid)
    return [parent, *parent.children(recursive=True)]


async def start_nodes(cluster: Cluster) -> None:
    await cluster.start_validators(STAKE)
    await cluster.start_trainers(STAKE)
    await cluster.event(TRAINER, "waiting")


def add_past(cluster: Cluster, jobs: int) -> None:
    """Give both nodes the files that they would have after so many jobs."""
    wallets = cluster.addresses
    for name in (TRAINER, VALIDATOR):
        home = cluster.folder / name
        (file,) = (home / "accounts" / "events").glob("*.sqlite")
        numbers = past_jobs.add_past_jobs(
            file, cluster.client.deployment, jobs, trainer=wallets[TRAINER], validator=wallets[VALIDATOR]
        )
    duties = DutyList(cluster.folder / TRAINER, cluster.client, wallets[TRAINER])
    for number in numbers:
        duties.finish(Duty(number, DutyRole.TRAINER))
    blocks = [dag.encode({"job": number}) for number in numbers]
    documents = {Cid.of(Multicodec.DAG_CBOR, block): block for block in blocks}
    store = BlockStore(cluster.folder / VALIDATOR / "store")
    store.put_all(documents)
    pin_permanently(store, list(documents))


async def count_requests(requests: Counter[str], seconds: float, cases: Mapping[str, str]) -> list[Row]:
    """Return the daily requests of each node, as the case that `cases` names for it."""
    requests.clear()
    await asyncio.sleep(seconds)
    daily = {case: requests[name] * DAY_SECONDS / seconds for name, case in cases.items()}
    return [result.row(case, "hydra", "requests_per_day", "", [count]) for case, count in daily.items()]


async def open_job(cluster: Cluster) -> list[Row]:
    """Open a job, wait for its first step, and return how the validator kept its window."""
    features = np.random.default_rng(0).normal(size=(500, 8)).astype("f4")
    np.savez(cluster.folder / "data.npz", X=features, y=(features[:, 0] > 0).astype(int))
    await cluster.spawn(Node(SPONSOR), NODE, "job", "create", f"--data={cluster.folder / 'data.npz'}", *JOB, *TERMS)
    await cluster.event(TRAINER, "step")

    history = cluster.client.history
    await asyncio.to_thread(history.refresh)
    draws = history.find(CommitteeDrawn, job_id=1)
    (accepted,) = history.find(Accepted, job_id=1)
    drawn = draws[-1]
    used = (accepted.timestamp - drawn.timestamp) / (drawn.committee.deadline - drawn.timestamp)
    return [
        result.row(VALIDATOR, "hydra", "window_used", "", [used]),
        result.row(VALIDATOR, "hydra", "missed_windows", "", [len(draws) - 1]),
    ]


async def measure(folder: Path, url: str, jobs: int, seconds: float) -> list[Row]:
    requests = Counter[str]()
    async with counting_proxy(url, requests) as proxy:
        trainer = Node(TRAINER, ("--follow", "--cpu-limit=0.05"), {"HYDRA_RPC": f"{proxy}/{TRAINER}"})
        validator = Node(VALIDATOR, env={"HYDRA_RPC": f"{proxy}/{VALIDATOR}"})
        async with Cluster.start(folder, [trainer], [validator], chain=url, parameters=PARAMETERS) as cluster:
            await asyncio.to_thread(cluster.client.rpc.request, "anvil_mine", hex(2 * DEPTH))
            await start_nodes(cluster)
            names = (TRAINER, VALIDATOR)
            await asyncio.gather(*(cluster[name].stop() for name in names))
            await asyncio.to_thread(add_past, cluster, jobs)

            cluster.may_fail.add(TRAINER)  # its stopped process is listed until the new one starts
            await start_nodes(cluster)
            cluster.may_fail.clear()
            await asyncio.sleep(SETTLING_SECONDS)
            rows = []
            for name in names:
                spent = sum(sum(each.cpu_times()[:4]) for each in family(cluster, name))
                rows.append(result.row(name, "hydra", "start_cpu_seconds", "s", [spent]))

            rows += await count_requests(requests, seconds, {name: name for name in names})
            for name in names:
                megabytes = sum(each.memory_info().rss for each in family(cluster, name)) / 1e6
                rows.append(result.row(name, "hydra", "memory", "MB", [megabytes]))

            rows += await open_job(cluster)
            rows += await count_requests(requests, seconds, {name: f"{name} working" for name in names})
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=5_000, help="jobs that have ended")
    parser.add_argument("--seconds", type=float, default=180, help="for which requests are counted, twice")
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    MODE.announce()
    with tempfile.TemporaryDirectory() as name, chains.launch(CHAIN, Path(name) / "chain.log") as chain:
        rows = asyncio.run(measure(Path(name), chain.rpc_url, arguments.jobs, arguments.seconds))
    for row in rows:
        print(f"{row['case']}; {row['metric']}: {row['median']:,.2f} {row['unit']}")
    result.write(arguments.json, "idle", rows, mode=MODE, ended_jobs=arguments.jobs)


if __name__ == "__main__":
    main()

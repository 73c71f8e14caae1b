"""Paid, audited jobs on home links, against a simulation and hivemind.

    python -m benchmarks.home_links --seed N --json OUT [--case homes|lora|scratch] [options of job create]

The job runs through the command line on a private devnet, with one network namespace per host (`harness.networks`).
The validator has 20 Mbit/s. The sponsor and the bootstrap peer share a server. Downlinks and the chain's RPC are not
throttled, and RPC traffic is not counted. Requires Linux and root.

`homes` checks the simulation on which `benchmarks.crowd` rests. Six homes train a speech recognizer for one epoch, and
the planner chooses the rest. Each has `--cpu-limit 0.2`, a 20 Mbit/s uplink and its own NAT router (`harness.homes`),
of which three offer UPnP. One trainer is killed when half of the steps are done, and another is paused after three
quarters. Both return after the last step, for their pay. It needs two idle cores, nftables and miniupnpd.

- `training` is the wall time from the start of the first step to the end of the last. For `simulated`, it is what
  `support.swarm_time` predicts for the same job, the same departures and as much relayed traffic.
- `exchange` is the share of that time from the end of a step's last gradient to the start of the next step.
- `pause` is the time from the request until the trainer has left the job.
- `relayed` is the bytes that any peer has relayed, over all that hosts have sent, both from the first step on.
  `relayed_download` is the bytes relayed before that, while connections were still finding their direct paths.

In the other cases, four trainers have uplinks of 20, 10, 3 and 5 Mbit/s and RTTs of 40 to 150 ms between them, and the
last is behind NAT. `lora` fine-tunes a text encoder, and `scratch` trains a byte-level GPT-2. Both take a few steps
with large batches, and say nothing about the quality of the model.

- `utilization` is the trainers' CPU time for committed contributions over the time that the steps would take with a
  core per trainer. `benchmarks.support.utilization` has the formula and defines `compute`, `imbalance` and `exposed`.
  It covers all steps but the last, which has no successor. Other load on the machine lengthens `exposed`.
- `paid_fraction` is the payment on chain over the price of the samples in certified steps.
- `bytes` is all IP traffic of all hosts from the first step to the settlement, including audits. `download_bytes` is
  the traffic before that, mostly weights and data.

hivemind does not train here. After the job, it averages a random vector of the same size on the same links, with 8-bit
quantization (its smallest), load balancing by the true uplinks, and client mode behind NAT. Its `exposed` is the
all-reduce alone, and its `utilization` assumes the job's `compute`, no imbalance, and matchmaking hidden behind the
computation. Its `bytes` are those of a round with matchmaking, times the steps. It neither audits nor pays.

Results are written as they arrive, and logs stay in a `.files` folder beside them.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import math
import os
import signal
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from rich.console import Console

from benchmarks.allreduce import run
from benchmarks.support import result, swarm_time
from benchmarks.support.utilization import StepTime, Work, step_time, utilization
from benchmarks.support.virtual_crowd import Clips, Laptop
from benchmarks.workers import WORKERS
from examples.demo import workspace
from examples.demo.cluster import SPONSOR, Cluster, Node, Outcome, with_defaults, with_keys
from examples.demo.program import run as run_until_interrupted
from examples.demo.screen import Screen
from harness import recognizers
from harness.data import PLAYS, READ_SENTENCES, SUPPORT_REQUESTS, find
from harness.homes import Home, Homes, Public, relayed_bytes
from harness.networks import Link, Network, SlowLinks
from harness.offline import offline_ipfs
from harness.processes import receive
from hydra_node.batching.packing import UNITS_PER_SAMPLE
from hydra_node.compute.engine.profiler import build_model_within_memory
from hydra_node.compute.engine.shares import SampleCosts
from hydra_node.compute.engine.workload import ComputeTiming
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.spec import TrainingSpec, parse, vector_format
from hydra_node.daemon import pause
from hydra_node.devnet.chains import CHAIN_ID
from hydra_node.errors import HydraError
from hydra_node.events import Topic
from hydra_node.jobs.planning.crowd import MIN_SEATS
from hydra_node.models.huggingface.base_model import locate
from hydra_node.models.recipe import SMALL_SPEECH_MODEL
from hydra_node.system import allocator
from hydra_node.system.processes import KILL

MODE = result.Mode.PAID
MBIT = 1e6 / 8
TRAINERS = (Link(20 * MBIT, 0.015), Link(10 * MBIT, 0.025), Link(3 * MBIT, 0.06), Link(5 * MBIT, 0.09))
VALIDATOR, SERVER = Link(20 * MBIT, 0.025), Link(1000 * MBIT, 0.025)
COUNT = len(TRAINERS)
HOMES = tuple(Home(rate=20 * MBIT, upnp=index % 2 == 0) for index in range(6))
HOMES_RTT = 0.04
CPU_LIMIT = 0.2
TIMED_CLIPS = 24
KILLED, PAUSED = "trainer-5", "trainer-4"
KILLED_AFTER, PAUSED_AFTER = 0.5, 0.75  # of the steps
LORA_RANK = 8
DATA_OPTIONS = {"homes": "speech", "lora": "data", "scratch": "text"}
CASES = tuple(DATA_OPTIONS)
BATCHES = {"lora": 2304, "scratch": 19_200}
"""The default samples per step, over all trainers."""
ROW = 33
"""Bytes per sample of `scratch`."""
GPT = {"model_type": "gpt2", "vocab_size": 257, "n_positions": ROW, "n_embd": 96, "n_layer": 4, "n_head": 4}
STALL_SECONDS = 600  # the default assumes that every participant has a machine of its own
LOW_PRIORITY = ("sh", "-c", '[ ! -w /proc/self/autogroup ] || echo 10 >/proc/self/autogroup; exec nice "$@"', "sh")
"""Leaves the validator the core that it would have on its own machine, since trainers wait when certificates lag."""
TRAFFIC_SECONDS = 0.5  # between two readings of the counters
HIVEMIND_ROUNDS = 3
UNITS = {
    "bytes": "B",
    "download_bytes": "B",
    "relayed_download": "B",
    **dict.fromkeys(("time", "training", "pause", *StepTime._fields), "s"),
}

screen = Screen(Console(stderr=True, force_terminal=False))
note = screen.stage


class Report:
    """Figures and details, saved after every addition."""

    def __init__(self, path: Path, seed: int) -> None:
        self.path, self.case = path, ""
        self.rows: list[result.Row] = []
        self.details: dict[str, Any] = {"seed": seed, "absent": {}}

    def add(self, contender: str, **figures: float | Sequence[float]) -> None:
        for metric, value in figures.items():
            values = value if isinstance(value, Sequence) else [value]
            self.rows.append(result.row(self.case, contender, metric, UNITS.get(metric, ""), values))
        result.write(self.path, "home_links", self.rows, ("torch", "transformers", "peft"), mode=MODE, **self.details)


class Trained(NamedTuple):
    """A settled job.

    Attributes:
        spec: As the planner made it.
        samples: Those in certified steps.
        timings: For each step, those of its contributions by the trainer's host.
        seconds: From the start of the first step until a trainer has applied the last.
        sent: The bytes that all hosts have sent from the first step to the settlement.
    """

    spec: TrainingSpec
    samples: int
    timings: list[dict[int, ComputeTiming]]
    seconds: float
    sent: int


@contextlib.asynccontextmanager
async def forward_port(network: Network, hosts: range, port: int) -> AsyncIterator[None]:
    """Forward a loopback port of each host to that of the calling thread's host, bypassing the links."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    with contextlib.ExitStack() as stack:
        for host in hosts:
            with network.joined(host):
                listener = socket.create_server(("127.0.0.1", port))
            stack.enter_context(contextlib.closing(await asyncio.start_server(serve, sock=listener)))
        yield


def job_options(folder: Path, case: str, arguments: argparse.Namespace) -> list[str]:
    """Return the options of `job create`, after writing the model, data and optimizer of `scratch` into `folder`."""
    options = {
        "seed": arguments.seed,
        "min-trainers": COUNT,
        "batch": arguments.batch or BATCHES[case],
        "steps": arguments.steps,
    }
    keys: dict[str, object] = {"lr": 2e-3, "early_stopping": False}
    if case == "lora":
        options |= {"model": arguments.model, "data": arguments.data, "lora": LORA_RANK}
    else:
        model, data = folder / "gpt", folder / "text.jsonl"
        model.mkdir()
        (model / "config.json").write_text(json.dumps(GPT))
        data.write_text(json.dumps({"text": arguments.text.read_text(encoding="utf-8")}))
        slowest = int(min(link.rate for link in TRAINERS))
        overrides = {"min_link_speed": slowest}
        keys |= {"spec": overrides | arguments.spec, "validation_split": 0.05}
        options |= {"model": model, "data": data}
    given = arguments.create if case == "lora" else []
    flags = with_defaults(given, *(f"--{name}={value}" for name, value in options.items()))
    return with_keys(folder, flags, **keys)


def train(
    network: Homes | SlowLinks, folder: Path, trainers: Sequence[Node], options: list[str], report: Report
) -> Trained:
    """Run a job to its settlement. The hosts are the trainers', then the validator's, and last the server."""
    with network.joined(network.hosts - 1):
        trained = run_until_interrupted(run_job(network, folder, trainers, options, report))
    for number in (signal.SIGINT, signal.SIGTERM):  # the closed event loop leaves them without effect
        signal.signal(number, signal.default_int_handler)
    return trained


async def run_job(
    network: Homes | SlowLinks, folder: Path, trainers: Sequence[Node], options: list[str], report: Report
) -> Trained:
    server = network.hosts - 1
    validators = [Node("validator", wrapper=network.within(len(trainers)))]
    traffic: list[tuple[float, int]] = []
    finished_at: list[float] = []

    def sample_traffic() -> object:
        if not traffic or time.time() >= traffic[-1][0] + TRAFFIC_SECONDS:
            traffic.append((time.time(), sum(network.sent)))
        return cluster[trainers[0].name].last("step")

    def observe(name: str, event: Any) -> None:
        screen.event(name, event)
        if event["event"] == "trained":
            finished_at.append(time.time())

    async with contextlib.AsyncExitStack() as stack:
        listen = f"{network.address(server)}:0"
        starting = Cluster.start(folder, trainers, validators, observe, cleanup=True, listen=listen)
        cluster = await stack.enter_async_context(starting)
        cluster.stall_seconds = max(cluster.stall_seconds, STALL_SECONDS)
        rpc_port = urlsplit(cluster.env["HYDRA_RPC"]).port or 80
        await stack.enter_async_context(forward_port(network, range(server), rpc_port))
        opened = time.time()
        named = [cluster.addresses[node.name] for node in trainers]
        await cluster.open_job(*with_defaults(options, "--reward=100 HYDRA"), trainer=named, links="home")
        await cluster.until(sample_traffic, "the first step")
        plan = await cluster.event(SPONSOR, "plan")
        spec = parse(json.dumps(plan["spec"]).encode())
        if isinstance(network, Homes):
            report.add("hydra", pause=await leave_and_return(cluster, spec.steps))
        outcome = await cluster.finish()
        sent, ended = list(network.sent), time.time()
        timings = committed_work(cluster, outcome)
        started = min(timing.started for timing in timings[0].values())
        download = max((count for at, count in traffic if at <= started), default=0)
        accounts = [outcome.accounts[node.name] for node in trainers]
        report.details[report.case] = {
            "spec": spec.to_dict(),
            "samples_by_trainer": [each.samples for each in accounts],
            "bytes_by_host": sent,
        }
        report.add(
            "hydra",
            paid_fraction=sum(each.paid for each in accounts) / sum(each.owed for each in accounts),
            slashed=sum(each.slashed for each in outcome.accounts.values()),
            bytes=sum(sent) - download,
            download_bytes=download,
            time=ended - opened,
        )
        samples = sum(each.samples for each in accounts)
        seconds = finished_at[0] - started
        return Trained(spec, samples, timings, seconds, sum(sent) - download)


async def leave_and_return(cluster: Cluster, steps: int) -> float:
    """Kill one trainer and pause another until the job's last step is done. Return the seconds that the pause took."""
    witness = cluster[cluster.trainers[0].name]

    async def until_done(share: float) -> None:
        wanted = int(share * steps)
        await cluster.until(lambda: (witness.last("step") or {})["step"] + 1 >= wanted, f"step {wanted}")

    await until_done(KILLED_AFTER)
    cluster.may_fail.add(KILLED)
    cluster[KILLED].send_signal(KILL)

    await until_done(PAUSED_AFTER)
    requested_at = time.monotonic()
    pause.begin(cluster.folder / PAUSED, pause.Pause())
    await cluster.event(PAUSED, Topic.PAUSED)
    pause_seconds = time.monotonic() - requested_at

    await cluster.event(witness.name, "trained")
    pause.end(cluster.folder / PAUSED)
    await cluster.kill_and_restart(KILLED)
    return pause_seconds


def committed_work(cluster: Cluster, outcome: Outcome) -> list[dict[int, ComputeTiming]]:
    """Return the contributions to each step by host, from the trainers' events."""
    steps: list[dict[int, ComputeTiming]] = [{} for _ in outcome.steps]
    for host, node in enumerate(cluster.trainers):
        peer = cluster.peer(node.name)
        # After a restart, a step's later event replaces that of the dropped launch.
        latest = {event["step"]: event for event in cluster[node.name].events if event["event"] == "step"}
        for event in latest.values():
            if event["compute"] and peer in outcome.steps[event["step"]].contributors:
                steps[event["step"]][host] = ComputeTiming(**event["compute"])
    return steps


def relayed_since(folder: Path, since: float) -> int:
    """Return the bytes that all peers have logged as relayed after a Unix time. They log a few seconds late."""
    lines = (line for path in folder.glob("logs/*.log") for line in path.read_text(encoding="utf-8").splitlines())
    entries = [json.loads(line) for line in lines if relayed_bytes([line])]
    return relayed_bytes(
        each["message"] for each in entries if datetime.fromisoformat(each["time"]).timestamp() >= since
    )


def simulate_homes(folder: Path, trained: Trained, relayed_share: float) -> float:
    """Return the seconds that the six homes should take, from the CPU time of a few steps' samples in this process."""
    spec = trained.spec
    ipfs = offline_ipfs(folder / SPONSOR)
    program = open_program(ipfs, spec)
    training, _ = open_samples(ipfs, program).split(spec)
    model, costs = build_model_within_memory(program), SampleCosts.of(program)
    assert costs is not None, "the clips differ in length"
    timed = training.draw_first(spec, TIMED_CLIPS)
    model.gradient(timed)  # loads the kernels, and plans each graph
    started = time.thread_time()
    model.gradient(timed)
    seconds = (time.thread_time() - started) * UNITS_PER_SAMPLE / costs.at(((0, TIMED_CLIPS),)).sum()
    departures = [int(share * spec.steps) for share in (PAUSED_AFTER, KILLED_AFTER)]
    leaving = [math.inf] * (len(HOMES) - len(departures)) + departures
    laptops = [Laptop(speed=CPU_LIMIT, leaves_at=step) for step in leaving]
    clips = Clips(costs, float(seconds))
    return swarm_time.simulate(spec, clips, laptops, "home", CHAIN_ID, relayed_share=relayed_share).trained


def run_homes(folder: Path, arguments: argparse.Namespace, report: Report) -> None:
    """Compare six homes with their simulation."""
    clips = recognizers.unpack(arguments.speech, folder / "speech").absolute() / "train"
    recognizers.keep_first(clips, arguments.clips)
    defaults = [f"--data={clips}", "--epochs=1", f"--seed={arguments.seed}", f"--min-trainers={MIN_SEATS}"]
    defaults += [f"--model={arguments.speech_model}", *([f"--batch={arguments.batch}"] if arguments.batch else [])]
    # The planner would leave out those who do not shorten the job.
    options = with_keys(folder, with_defaults(arguments.create, *defaults), spec={"seats": len(HOMES)})
    os.environ["HYDRA_LOG"] = "info"  # at which peers log what they relay
    with Homes([*HOMES, Public(VALIDATOR.rate), Public()], rtt=HOMES_RTT) as network:
        limit = (f"--cpu-limit={CPU_LIMIT}", "--threads=1")
        trainers = [Node(f"trainer-{host + 1}", limit, wrapper=network.within(host)) for host in range(len(HOMES))]
        trained = train(network, folder, trainers, options, report)
    started = min(timing.started for timing in trained.timings[0].values())
    relayed = relayed_since(folder, started)
    report.add("hydra", relayed=relayed / trained.sent, relayed_download=relayed_since(folder, 0.0) - relayed)
    between = sum(
        min(each.started for each in following.values()) - max(each.ended for each in step.values())
        for step, following in itertools.pairwise(trained.timings)
    )
    report.add("hydra", training=trained.seconds, exchange=between / trained.seconds, samples=trained.samples)
    note("simulating the same job")
    report.add("simulated", training=simulate_homes(folder, trained, relayed / trained.sent))


def run_unequal_links(folder: Path, arguments: argparse.Namespace, report: Report) -> None:
    """Measure how much of four trainers' time goes into computing."""
    links = [link._replace(nat=host >= COUNT - arguments.nat) for host, link in enumerate(TRAINERS)]
    with SlowLinks([*links, VALIDATOR, SERVER]) as network:
        trainers = [Node(f"trainer-{n + 1}", wrapper=[*network.within(n), *LOW_PRIORITY]) for n in range(COUNT)]
        trained = train(network, folder, trainers, job_options(folder.absolute(), report.case, arguments), report)

        uploads = [vector_format(trained.spec).width / link.rate + link.rtt / 2 for link in TRAINERS]
        steps = [[Work(timing, uploads[host]) for host, timing in step.items()] for step in trained.timings]
        times = [step_time(step, following, COUNT) for step, following in itertools.pairwise(steps)]
        report.details[report.case]["steps"] = [each._asdict() for each in times]
        report.add("hydra", utilization=utilization(times))
        report.add("hydra", **dict(zip(StepTime._fields, zip(*times, strict=True), strict=True)))

        if arguments.others:
            run_hivemind(network, arguments.others, trained, statistics.mean(each.compute for each in times), report)


def run_hivemind(network: SlowLinks, python: str, trained: Trained, compute: float, report: Report) -> None:
    """Measure a few rounds after one that opens the connections."""
    peers: list[subprocess.Popen[str]] = []

    def advance() -> list[Any]:
        for peer in peers:
            print(file=peer.stdin, flush=True)
        return [receive(peer, "hivemind") for peer in peers]

    with contextlib.ExitStack() as stack:
        bootstrap: list[str] = []
        for host, link in enumerate(network.links[:COUNT]):
            options = (host, COUNT, trained.spec.parameters, link.rate, "" if link.nat else network.address(host))
            command = [*network.within(host), python, str(WORKERS / "home_links_hivemind.py"), *map(str, options)]
            peer = subprocess.Popen(
                [*command, *bootstrap], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, process_group=0
            )
            peers.append(stack.enter_context(peer))
            stack.callback(os.killpg, peer.pid, signal.SIGKILL)
            hello = receive(peer, "hivemind")
            bootstrap, report.details["hivemind"] = bootstrap or [hello["address"]], hello["version"]
        times, sizes = [], []
        for _ in range(1 + HIVEMIND_ROUNDS):
            before = sum(network.sent)
            advance()
            started = time.monotonic()
            times.append(max(each["ended"] for each in advance()) - started)
            sizes.append(sum(network.sent) - before)
    total = statistics.mean(sizes[1:]) * trained.spec.steps
    share = utilization([StepTime(compute, 0.0, seconds) for seconds in times[1:]])
    report.add("hivemind", utilization=share, exposed=times[1:], bytes=total)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    add = parser.add_argument
    add("--seed", type=int, default=1)
    add("--json", type=Path, default=Path("build/bench-home_links.json"), help="result file")
    add("--case", choices=CASES, action="append", help="default: all")
    add("--model", default="sentence-transformers/all-MiniLM-L6-v2", help="hub name or folder, for lora")
    add("--data", type=Path, default=find(SUPPORT_REQUESTS), help="labeled texts, for lora")
    add("--speech-model", default=SMALL_SPEECH_MODEL, help="for homes; with a larger one, the exchange hardly counts")
    add("--speech", type=Path, default=find(READ_SENTENCES), help="an archive as for benchmarks.recognizer, for homes")
    add("--clips", type=int, metavar="N", help="for homes; train on the first N rows")
    add("--text", type=Path, default=find(PLAYS), help="about 1 MB, for scratch")
    add("--spec", type=json.loads, default={}, help="a job file's [spec] table as JSON; for scratch")
    add("--steps", type=int, default=20)
    add("--batch", type=int, help="samples per step, over all trainers")
    add("--nat", type=int, choices=range(COUNT), default=1, help="trainers behind NAT; two need a relay between them")
    add("--others", default=os.environ.get("HYDRA_OTHERS", ""), help=result.OTHERS)
    arguments, create = parser.parse_known_args()
    arguments.create, arguments.case = create, arguments.case or list(CASES)
    if arguments.steps < 2 or (create and arguments.case not in (["homes"], ["lora"])):
        parser.error("--steps must be at least 2, and options of job create need the single --case homes or lora")
    for case in arguments.case:
        option = DATA_OPTIONS[case]
        path = getattr(arguments, option)
        if path is None or not path.exists():
            parser.error(f"{case} has no data; pass --{option}, run `make data`, or choose another --case")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    MODE.announce()
    allocator.retain_freed_memory()
    report = Report(arguments.json, arguments.seed)
    if not arguments.others and arguments.case != ["homes"]:
        report.details["absent"]["hivemind"] = "pass an interpreter that has it with --others"
    for case, model in (("homes", arguments.speech_model), ("lora", arguments.model)):
        if case in arguments.case:
            locate(model, note)
    os.environ["HF_HUB_OFFLINE"] = "1"  # the namespaces cannot reach the hub
    with workspace.locked(arguments.json) as root:
        for case in arguments.case:
            report.case, folder = case, root / case
            folder.mkdir()
            run_case = run_homes if case == "homes" else run_unequal_links
            run_case(folder, arguments, report)
    for row in sorted(report.rows, key=lambda row: (row["case"], row["metric"])):
        print(f"{row['case']:<8} {row['metric']:<15} {row['contender']:<12} {row['median']:>10.4g} {row['unit']}")
    for contender, reason in report.details["absent"].items():
        print(f"{contender}: skipped ({reason})")


if __name__ == "__main__":
    try:
        run(main)
    except HydraError as error:
        sys.exit(f"home_links: {error}")

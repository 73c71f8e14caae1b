"""One real browser beside a one-core gateway, in a paid job: `python -m benchmarks.gateway_job [--json PATH]`.

The job is what `job create` plans for browsers and one trainer from MiniLM and the support requests, on a devnet.
The gateway has one core, and an invited Chromium another; the validator and the chain use what they leave. Chromium
works over loopback until half of the remaining steps are done, and then closes. Needs Linux and two idle cores.

`speedup` is the median time for the gateway's contribution alone, over that with the browser. `step_speedup` compares
whole steps, including any wait for the validator. `paid` is what the browser has received on chain, in tokens.
"""

import argparse
import contextlib
import os
import shutil
import statistics
from pathlib import Path
from typing import Any

import psutil
from playwright.async_api import async_playwright, expect

from benchmarks.home_links import screen
from benchmarks.support import result
from examples.demo import workspace
from examples.demo.cluster import NODE, STAKE, Cluster, Node
from examples.demo.program import run
from harness.data import SUPPORT_REQUESTS, find

MODE = result.Mode.PAID
WAIT_SECONDS = 600
WARM_UP_STEPS = 1  # after the browser's first accepted result


async def invitation_link(cluster: Cluster, gateway: Node) -> str:
    operator = Node("operator", env={"HYDRA_DATA_DIR": str(cluster.folder / gateway.name)})
    await cluster.spawn(operator, NODE, "device", "invite", "--yes")
    return str((await cluster.event(operator.name, "invitation"))["link"])


def make_bystanders_yield(gateway: Node) -> None:
    """Lower the priority of all other nodes and their sandboxes, which would really run on other machines."""
    for process in psutil.Process().children():
        with contextlib.suppress(psutil.NoSuchProcess, FileNotFoundError):
            is_node = any(word.startswith("hydra_") for word in process.cmdline())
            if is_node and process.environ().get("HYDRA_WALLET") != gateway.name:
                for each in (process, *process.children(recursive=True)):
                    each.nice(19)
                    # Each has a session of its own, and Linux may share the processor among sessions first.
                    with contextlib.suppress(FileNotFoundError, BlockingIOError):
                        Path(f"/proc/{each.pid}/autogroup").write_text("19", encoding="ascii")


async def measure(folder: Path, arguments: argparse.Namespace) -> dict[str, float]:
    cores = os.sched_getaffinity(0)
    gateway = Node("gateway", wrapper=("taskset", "--cpu-list", str(min(cores))))
    validator = Node("validator")

    def steps() -> list[Any]:
        return [event for event in cluster[gateway.name].events if event["event"] == "step"]

    def observe(name: str, event: Any) -> None:
        screen.event(name, event)
        if event["event"] == "step":
            make_bystanders_yield(gateway)

    async with Cluster.start(folder, [], [validator], observe, others=[gateway.name]) as cluster:
        cluster.stall_seconds = WAIT_SECONDS
        await cluster.spawn(gateway, NODE, "gateway", "--web=127.0.0.1:0", "--stake", STAKE, "--yes")
        job = (
            f"--model={arguments.model}",
            f"--data={arguments.data}",
            f"--steps={arguments.steps}",
            "--no-early-stopping",
        )
        # With a lower stake, certificates would wait for the replays of a validator that has no core of its own.
        await cluster.open_job(*job, "--min-trainers=1", "--reward=100 HYDRA", "--min-stake=600", browsers=True)
        link = await invitation_link(cluster, gateway)

        os.sched_setaffinity(0, {max(cores)})  # which Chromium inherits
        async with async_playwright() as playwright:
            browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"])
            os.sched_setaffinity(0, cores)
            page = await browser.new_page()
            page.set_default_timeout(1000 * WAIT_SECONDS)
            await page.goto(link)
            await page.get_by_role("button", name="Start computing").click()
            await expect(page.locator("#compute-status")).to_contain_text("Computing", timeout=1000 * WAIT_SECONDS)
            payout = await page.text_content("#paid-to") or ""
            first = len(steps()) + WARM_UP_STEPS
            last = (first + arguments.steps) // 2
            await cluster.until(lambda: len(steps()) >= last, "the steps with the browser")
            await browser.close()

        outcome = await cluster.event(gateway.name, "gateway_result")
        await cluster.until(lambda: cluster.client.token.balance_of(payout), "the browser's pay")
        paid = cluster.client.token.balance_of(payout)
        assert paid == outcome["browsers_wei"], "an invited browser is paid in full"
        together, alone = steps()[first:last], steps()[last + 1 :]
        return {
            "speedup": computing_seconds(alone) / computing_seconds(together),
            "step_speedup": samples_per_s(together) / samples_per_s(alone),
            "checked": outcome["checked"] / outcome["delegated"],
            "paid": paid / cluster.client.currency.unit,
        }


def computing_seconds(steps: list[Any]) -> float:
    return float(statistics.median(step["compute"]["ended"] - step["compute"]["started"] for step in steps))


def samples_per_s(steps: list[Any]) -> float:
    return float(statistics.median(step["samples_per_s"] for step in steps))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2", help="hub name or folder")
    parser.add_argument("--data", type=Path, default=find(SUPPORT_REQUESTS), help="labeled texts")
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--json", type=Path, default=Path("build/bench-gateway_job.json"), help="result file")
    arguments = parser.parse_args()
    MODE.announce()
    if arguments.data is None or not shutil.which("chromium"):
        parser.error("this needs chromium, and data: pass --data, or run `make data`")
    with workspace.locked(arguments.json) as folder:
        figures = run(measure(folder, arguments))
    for metric, value in figures.items():
        print(f"{metric:14}{value:8.3f}")
    rows = [result.row("chromium", "gateway", metric, "", [value]) for metric, value in figures.items()]
    result.write(arguments.json, "gateway_job", rows, ("numba", "playwright"), mode=MODE)


if __name__ == "__main__":
    main()

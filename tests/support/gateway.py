"""A `hydra-node gateway` subprocess, and emulated phones that open it on an origin that is not secure."""

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Any

from playwright.sync_api import Browser, Page, sync_playwright

from harness.phone_page import TIMEOUT_MS
from tests.support.browser import AXE, FLAGS, SCREENSHOTS, accessibility_issues, require_browser
from tests.support.training.trainers import TrainerProcess, run, stop
from tests.support.validator.audited_job import STAKE
from tests.support.validator.validators import PASSWORD, World

HOST = "gateway.test"
"""A name for 127.0.0.1 that, like an address on a LAN, is no secure context."""


@dataclass
class GatewayProcess:
    """The gateway of a funded name. It keeps its URL across restarts."""

    world: World
    name: str
    options: tuple[str, ...]
    port: int
    process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        return f"http://{HOST}:{self.port}/"

    def events(self, kind: str) -> list[dict[str, Any]]:
        lines = (self.world.folder / self.name / "events.jsonl").read_text(encoding="utf-8").splitlines()
        return [event for line in lines if line.endswith("}") and (event := json.loads(line))["event"] == kind]

    def errors(self) -> str:
        return (self.world.folder / self.name / "errors.txt").read_text(encoding="utf-8")[-3000:]

    def start(self) -> None:
        """Start the process and wait until it serves."""
        home = self.world.folder / self.name
        command = [
            *(sys.executable, "-m", "hydra_node", "gateway", "--json", "--wallet", self.name),
            *("--rpc", self.world.chain.rpc_url, "--deployment", str(self.world.folder / "deployment.json")),
            *("--data-dir", str(home / "data")),
            *("--web", f"127.0.0.1:{self.port}", "--public-url", self.url, *self.options),
        ]
        environment = {**os.environ, "HYDRA_HOME": str(home / "home"), "HYDRA_PASSWORD": PASSWORD}
        environment["HYDRA_KEYSTORE"] = str(home / "keystore")
        with (home / "events.jsonl").open("wb") as out, (home / "errors.txt").open("ab") as err:
            self.process = subprocess.Popen(command, stdout=out, stderr=err, env=environment)
        for _ in range(TIMEOUT_MS // 100):
            if self.events("gateway"):
                return
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(0.1)
                break
        raise AssertionError(f"the gateway did not start: {self.errors()}")

    def kill(self) -> None:
        """Simulate a crash with SIGKILL."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()


@contextlib.contextmanager
def running_gateway(world: World, name: str, bootstrap: str, *options: str) -> Iterator[GatewayProcess]:
    """Run `hydra-node gateway` with the wallet of a funded name."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        gateway = GatewayProcess(world, name, ("--bootstrap", bootstrap, *options), probe.getsockname()[1])
    try:
        gateway.start()
        yield gateway
    finally:
        gateway.kill()
        print(gateway.errors())  # pytest shows this only if the test failed


@contextlib.contextmanager
def phone_browser(*more_flags: str) -> Iterator[Browser]:
    """Run a Chromium that resolves `HOST`, or skip the test if there is none."""
    chromium, flags = require_browser(), [*FLAGS, "--no-proxy-server", f"--host-resolver-rules=MAP {HOST} 127.0.0.1"]
    flags += more_flags  # of a repeated flag, the last counts
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=chromium, args=flags) as browser:
        yield browser


def check_layout(page: Page, name: str) -> None:
    """Take a screenshot, and check that the page is accessible and fits the phone."""
    page.evaluate(AXE.read_text(encoding="utf-8"))
    page.screenshot(path=SCREENSHOTS / f"gateway-{name}.png", full_page=True)
    assert accessibility_issues(page) == []
    assert page.evaluate("innerWidth") == 360, "a phone zooms out to fit a wider page"


@contextlib.asynccontextmanager
async def staked_nodes() -> AsyncIterator[list[TrainerProcess]]:
    try:
        yield (started := list[TrainerProcess]())
    finally:
        await stop(started)
        for each in started:  # pytest shows this only if the test failed
            print(*(event for event in each.events[-6:] if event["event"] != "step"), sep="\n")


async def start_staked(world: World, name: str, *arguments: str, module: str = "hydra_node") -> TrainerProcess:
    home = world.folder / name
    command = [
        *("env", f"HYDRA_HOME={home / 'home'}", f"HYDRA_KEYSTORE={home / 'keystore'}", "OMP_NUM_THREADS=1"),
        *(sys.executable, "-m", module, *arguments),
        *("--json", "--yes", "--stake", f"{STAKE} wei", "--wallet", name),
        *("--rpc", world.chain.rpc_url, "--deployment", str(world.folder / "deployment.json")),
        *("--password-file", str(home / "password"), "--data-dir", str(home / "data")),
    ]
    return await run(command, home)

"""Members and phones reach a host through a proxy, in a room without the internet, and after its address has changed.

Each computer is a network namespace on one switch. None has a default route or a name server.
"""

import asyncio
import contextlib
import random
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import BrowserContext, Page
from playwright.sync_api import Error as PlaywrightError
from zeroconf import AddressResolverIPv4, DNSOutgoing, ServiceInfo, Zeroconf

from harness.networks import NamespacesUnavailableError, Switch
from harness.phone_page import join_page, new_phone, open_page, shows, submit
from hydra_node import Client, Config, JobRequest, TrainingOptions
from hydra_node.chain.bindings.events import Revealed
from hydra_node.datasets.readers import ReadOptions
from hydra_node.p2p.identity import Identity
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.system.routes import mdns
from tests.integration.hosting.test_outages import fresh, open_campaign, table
from tests.support.browser import Background
from tests.support.commands import PASSWORD, run_in
from tests.support.computers import eventually
from tests.support.gateway import phone_browser
from tests.support.hosting import Hosted, documented_proxy, hosted

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
HOST, ANN, BOB, PHONE, PROXY = range(5)
MEMBERS = {ANN: "ann", BOB: "bob"}
NEW_ADDRESS = "10.78.0.77"
COMMAND_SECONDS = 600
TYPED_ROWS = [("-1.13", "-0.71", "side -1"), ("0.82", "1.27", "side 1"), ("1.31", "0.64", "side 1")]
LABELED = ReadOptions(label="label")


@pytest.fixture
def switch(monkeypatch: pytest.MonkeyPatch) -> Iterator[Switch]:
    """Yield the room, with the test's thread on the host."""
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")
    with contextlib.ExitStack() as stack:
        try:
            room = stack.enter_context(Switch(5))
        except NamespacesUnavailableError as error:
            pytest.skip(str(error))
        stack.enter_context(room.joined(HOST))
        yield room


@pytest.fixture
def host(switch: Switch, tmp_path: Path) -> Iterator[Hosted]:
    with hosted(tmp_path / "host", "auto") as running:
        yield running


def run_on(switch: Switch, computer: int, home: Path, *arguments: object) -> str:
    """Run a command that must succeed, and return all its output."""
    with switch.joined(computer):
        done = run_in(home, *map(str, arguments), timeout=COMMAND_SECONDS)
    assert done.returncode == 0 and '"level": "error"' not in done.stderr, done.stderr
    return done.stdout + done.stderr


@contextlib.contextmanager
def volunteers(switch: Switch, host: Hosted, folder: Path, link: str) -> Iterator[list[str]]:
    """Have both members volunteer with a link, confirm them, and yield their accounts."""
    with contextlib.ExitStack() as stack:
        for computer, name in MEMBERS.items():
            stack.callback(run_on, switch, computer, folder / name, "volunteer", "stop")
            run_on(switch, computer, folder / name, "volunteer", "start", link, "--name", name, "--yes")
        run_on(switch, HOST, host.home, "host", "confirm", *MEMBERS.values())
        yield [Client(Config.load(home=folder / name), password=PASSWORD).address for name in MEMBERS.values()]


@contextlib.contextmanager
def tunnel(switch: Switch, port: int) -> Iterator[None]:
    """Lead a loopback port of the proxy's computer to the same one of the host, as a tunnel's program does."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            while chunk := await reader.read(2**16):
                writer.write(chunk)
                await writer.drain()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        page_reader, page_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(reader, page_writer), copy(page_reader, writer))

    with switch.joined(PROXY):
        listener = socket.create_server(("127.0.0.1", port))
    on_the_host = Background()
    with (
        contextlib.closing(on_the_host),
        on_the_host.entered(on_the_host.run(asyncio.start_server(forward, sock=listener))),
    ):
        yield


def give_rows(page: Page) -> None:
    """Type in rows like those of `table`, and submit them."""
    for count, (x, y, label) in enumerate(TYPED_ROWS, 1):
        page.get_by_role("radio", name=label).check()
        page.get_by_label("x", exact=True).fill(x)
        page.get_by_label("y", exact=True).fill(y)
        page.get_by_role("button", name="Add", exact=True).tap()
        shows(page, "#count", f"{count} added")
    submit(page)
    shows(page, "#submitted", "The organizer has it")


def test_a_proxy_carries_a_whole_network(switch: Switch, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for computer in (HOST, ANN, BOB, PHONE):
        switch.isolate(computer)
    proxy = switch.address(PROXY)
    with contextlib.ExitStack() as stack:
        host = stack.enter_context(hosted(tmp_path / "host", "auto", public_url=f"https://{proxy}"))
        chain, page_port = host.owner.session.reader, host.folder.options().page_port
        (problem,) = host.network.status().problems
        assert f"forwards to http://127.0.0.1:{page_port}" in problem

        stack.enter_context(tunnel(switch, page_port))
        with switch.joined(PROXY):
            caddy = stack.enter_context(documented_proxy(tmp_path, proxy, page_port))
        authority = caddy.wait_until_ready(lambda: next(tmp_path.rglob("root.crt"), None), 60)
        link = host.network.status().invitations[0].link
        with switch.joined(ANN):
            eventually(lambda: "does not trust" in run_in(tmp_path / "ann", "join", link, "--yes").stderr, "refusal")
        monkeypatch.setenv("SSL_CERT_FILE", str(authority))
        assert "warning" not in run_on(switch, HOST, host.home, "host", "status")

        accounts = stack.enter_context(volunteers(switch, host, tmp_path, link))
        with switch.joined(ANN):
            assert "through its proxy" in run_in(tmp_path / "ann", "doctor", timeout=COMMAND_SECONDS).stdout

        campaign = open_campaign(host.owner, "through a proxy", items=150)
        for computer, name in MEMBERS.items():
            data = ("--campaign", campaign, "--file", table(tmp_path / f"{name}.csv", computer), "--label", "label")
            run_on(switch, computer, tmp_path / name, "data", "submit", *data, "--no-wait", "--yes")
        with switch.joined(PHONE), phone_browser() as browser:
            give_rows(join_page(new_phone(browser, ignore_https_errors=True), link, "Ada"))
        eventually(lambda: len(fresh(chain).find(Revealed)) == len(MEMBERS) + 1, "reveals")
        host.owner.campaign(campaign).cancel()
        eventually(lambda: all(chain.escrow.claimed(campaign, each) for each in accounts), "pay for the data")
        assert [(each.name, each.items) for each in host.network.people()] == [("Ada", len(TYPED_ROWS))]

        training = TrainingOptions(steps=20, min_trainers=2)
        request = JobRequest(model="mlp", data=f"campaign:{campaign}", training=training, early_stopping=False)
        job = host.owner.create_job(request).number
        eventually(lambda: all(chain.escrow.claimed(job, each) for each in accounts), "pay for the job", 900)
        assert certified_head_of(fresh(chain), job).step == training.steps


def test_members_go_on_when_the_hosts_address_changes(switch: Switch, host: Hosted, tmp_path: Path) -> None:
    chain = host.owner.session.reader
    invitation = host.network.status().invitations[0]
    with phone_in_the_room(switch, invitation.page_link) as phone:
        shows(join_page(phone, invitation.page_link, "Ada"), "#person-name", "Ada")
    own_link = host.network.person_link("Ada")
    with volunteers(switch, host, tmp_path, invitation.link) as accounts:
        training = TrainingOptions(steps=200, min_trainers=2)
        data = table(tmp_path / "rows.csv", seed=1)
        job = host.owner.create_job(
            JobRequest(model="mlp", data=data, columns=LABELED, training=training, early_stopping=False)
        )
        eventually(lambda: certified_head_of(fresh(chain), job.number).step, "certified step", 600)

        switch.readdress(HOST, NEW_ADDRESS)
        assert certified_head_of(fresh(chain), job.number).step < training.steps / 2, (
            "the job was nearly over before the move"
        )
        eventually(lambda: NEW_ADDRESS in host.network.status().addresses[0], "notice of the new address", 30)
        assert f"address has changed from {switch.address(HOST)}" in run_on(switch, HOST, host.home, "host", "status")
        run_on(switch, HOST, host.home, "transfer", 1, "--to", accounts[0], "--yes")
        run_on(switch, ANN, tmp_path / "ann", "transfer", 1, "--to", accounts[1], "--yes")

        eventually(lambda: all(chain.escrow.claimed(job.number, each) for each in accounts), "pay", 600)
        assert certified_head_of(fresh(chain), job.number).step == training.steps

    moved = host.network.status().invitations[0]
    assert moved.page_link == invitation.page_link and NEW_ADDRESS in moved.page_link_by_address
    open_campaign(host.owner, "after the move")
    with_new_address = host.network.person_link("Ada", by_address=True)
    with phone_in_the_room(switch, own_link) as phone:
        for link in (own_link, with_new_address):
            page = open_page(phone, link)
            page.get_by_role("button", name="Yes, I am Ada").tap()
            shows(page, "#person-name", "Ada")
        give_rows(page)
    eventually(lambda: [each.items for each in host.network.people()] == [len(TYPED_ROWS)], "rows of the same person")


@contextlib.contextmanager
def phone_in_the_room(switch: Switch, link: str, *flags: str, accepts_warning: bool = True) -> Iterator[BrowserContext]:
    """Yield a phone that has looked up the `.local` name in a link. Chromium leaves that to the operating system."""
    name = urlsplit(link).hostname
    resolver = AddressResolverIPv4(f"{name}.")
    with switch.joined(PHONE):
        with Zeroconf(use_asyncio=False) as zeroconf:
            assert resolver.request(zeroconf, 30_000)
        (address,) = resolver.parsed_addresses()
        with phone_browser(f"--host-resolver-rules=MAP {name} {address}", *flags) as browser:
            yield new_phone(browser, ignore_https_errors=accepts_warning, permissions=["microphone"])


def test_a_phone_gets_the_microphone_after_one_warning(switch: Switch, host: Hosted) -> None:
    invitation = host.network.status().invitations[0]
    fake_microphone = "--use-fake-device-for-media-stream"
    with phone_in_the_room(switch, invitation.page_link, fake_microphone, accepts_warning=False) as phone:
        page = phone.new_page()
        for link in (invitation.page_link, invitation.page_link_by_address):
            with pytest.raises(PlaywrightError, match="ERR_CERT_AUTHORITY_INVALID"):
                page.goto(link)
            page.locator("#details-button").click()
            page.locator("#proceed-link").dispatch_event("click")
            page.locator("#join-name").wait_for()
            assert page.evaluate("async () => (await navigator.mediaDevices.getUserMedia({audio: true})).active")

        with switch.joined(HOST):
            host.network.stop()
            host.network.start()
        open_page(phone, invitation.page_link).locator("#join-name").wait_for()


def test_both_sides_name_client_isolation(switch: Switch, host: Hosted, tmp_path: Path) -> None:
    switch.isolate(HOST)
    switch.isolate(ANN)
    started = run_on(switch, HOST, host.home, "host", "start")
    link = host.network.status().invitations[0].link
    with switch.joined(ANN):
        refused = run_in(tmp_path / "ann", "join", link, "--yes")
    for output in (run_on(switch, HOST, host.home, "host", "status"), refused.stderr):
        assert "client isolation" in output and "hotspot" in output and "tunnel" in output, output
    assert "impostor" in started


def test_forged_and_replayed_answers_neither_mislead_nor_block_a_search(switch: Switch) -> None:
    identity, forger = Identity.generate(), Identity.generate()
    name = mdns.name_of(identity.public_key)
    instance = name.removesuffix("local") + mdns.SERVICE
    has_finished = threading.Event()

    def forge(zeroconf: Zeroconf) -> None:
        while not has_finished.wait(0.01):
            address = random.randbytes(6)
            signature = forger.private_key().sign(b"hydra-mdns/1:" + address)
            text = random.choice([b"", b"\x01a", b"\x49at=" + address + signature])
            claim = ServiceInfo(mdns.SERVICE, instance, 1, properties=text, server=f"{name}.", addresses=[address[:4]])
            answer = DNSOutgoing(0x8400)
            for record in (claim.dns_pointer(), claim.dns_service(), claim.dns_text(), *claim.dns_addresses()):
                answer.add_answer_at_time(record, 0)
            zeroconf.send(answer)

    with contextlib.ExitStack() as stack:
        with switch.joined(BOB):
            forging = threading.Thread(target=forge, args=(stack.enter_context(Zeroconf(use_asyncio=False)),))
            forging.start()
            stack.callback(forging.join), stack.callback(has_finished.set)
            replaying = stack.enter_context(contextlib.closing(Background()))
        on_the_host = stack.enter_context(contextlib.closing(Background()))
        with switch.joined(ANN):
            assert mdns.search(identity.public_key) == []
            # Bob's computer has got the host's earlier address, and repeats what the host has said there.
            stack.enter_context(
                replaying.entered(mdns.announce_host(identity.private_key(), switch.address(BOB), 8490))
            )
            stack.enter_context(
                on_the_host.entered(mdns.announce_host(identity.private_key(), switch.address(HOST), 8490))
            )
            both = {(switch.address(BOB), 8490), (switch.address(HOST), 8490)}
            eventually(lambda: set(mdns.search(identity.public_key)) == both, "true address", 30)

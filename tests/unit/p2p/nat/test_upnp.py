"""Port mapping against a fake router on this machine, which is as sloppy as real ones. No search is sent."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from xml.etree.ElementTree import fromstring

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from hydra_node.p2p.nat import upnp
from hydra_node.p2p.nat.port_mapping import LEASE_SECONDS, PortMapping

PORT, PUBLIC = 4001, "11.0.0.7"
IP, PPP = (f"urn:schemas-upnp-org:service:WAN{kind}Connection:1" for kind in ("IP", "PPP"))
BOTH = {(PORT, "TCP"), (PORT, "UDP")}
_KEY = {"NewRemoteHost": "string", "NewExternalPort": "ui2", "NewProtocol": "string"}
_TARGET = {"NewInternalPort": "ui2", "NewInternalClient": "string", "NewEnabled": "boolean"}
_ACTIONS = {
    "GetExternalIPAddress": ("out", {"NewExternalIPAddress": "string"}),
    "DeletePortMapping": ("in", _KEY),
    "AddPortMapping": ("in", _KEY | _TARGET | {"NewPortMappingDescription": "string", "NewLeaseDuration": "ui4"}),
}
type Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


def service(kind: str = IP, control: str = "/control", actions: str = "/actions") -> str:
    urls = f"<controlURL>{control}</controlURL><SCPDURL>{actions}</SCPDURL>"
    return f"<service><serviceType>{kind}</serviceType>{urls}</service>"


def device(*services: str, inner: str = "") -> str:
    lists = f"<serviceList>{''.join(services)}</serviceList><deviceList>{inner}</deviceList>"
    return f"<device><deviceType>urn:schemas-upnp-org:device:WANDevice:1</deviceType>{lists}</device>"


def action_list(extra_variable: str = "") -> str:
    actions = "".join(
        f"<action><name>{action}</name><argumentList>"
        + "".join(
            f"<argument><name>{name}</name><direction>{direction}</direction>"
            f"<relatedStateVariable>{kind}</relatedStateVariable></argument>"
            for name, kind in arguments.items()
        )
        + "</argumentList></action>"
        for action, (direction, arguments) in _ACTIONS.items()
    )
    variables = "".join(
        f"<stateVariable><name>{kind}</name><dataType>{kind}</dataType></stateVariable>"
        for kind in ("string", "ui2", "ui4", "boolean")
    )
    tables = f"<actionList>{actions}</actionList><serviceStateTable>{variables}{extra_variable}</serviceStateTable>"
    return f'<scpd xmlns="urn:schemas-upnp-org:service-1-0">{tables}</scpd>'


def soap(body: str, status: int = 200) -> web.Response:
    envelope = f'<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"><s:Body>{body}</s:Body></s:Envelope>'
    return web.Response(text=envelope, status=status)


def fault(code: object, reason: str = "") -> web.Response:
    fields = f"<errorCode>{code}</errorCode><errorDescription>{reason}</errorDescription>"
    error = f'<UPnPError xmlns="urn:schemas-upnp-org:control-1-0">{fields}</UPnPError>'
    return soap(f"<s:Fault><detail>{error}</detail></s:Fault>", 500)


def always(answer: Callable[[], web.Response]) -> Handler:
    async def handle(_request: web.BaseRequest) -> web.StreamResponse:
        return answer()

    return handle


class FakeRouter:
    """Keeps `leases`. A handler in `instead` answers for a path or an action."""

    def __init__(self) -> None:
        self.port = 0
        self.device = device(service())
        self.only_permanent = False
        self.taken: set[int] = set()
        self.leases: dict[tuple[int, str], int] = {}
        self.instead: dict[str, Handler] = {}
        self.asked: list[str] = []

    async def answer(self, request: web.BaseRequest) -> web.StreamResponse:
        subject = request.headers.get("SOAPAction", request.path).strip('"').rpartition("#")[2]
        self.asked.append(subject)
        return await self.instead.get(subject, self.answer_well)(request)

    async def answer_well(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.method == "GET":
            root = f'<root xmlns="urn:schemas-upnp-org:device-1-0">{self.device}</root>'
            found = {"/description": root, "/actions": action_list()}.get(request.path)
            return web.Response(text=found, status=200 if found else 404)
        call = fromstring(await request.text())[0][0]
        action, given = call.tag.rpartition("}")[2], {each.tag: each.text or "" for each in call}
        key, result = (int(given.get("NewExternalPort", 0)), given.get("NewProtocol", "")), ""
        if action == "GetExternalIPAddress":
            result = f"<NewExternalIPAddress>{PUBLIC if request.path == '/control' else ''}</NewExternalIPAddress>"
        elif action == "DeletePortMapping":
            del self.leases[key]
        elif key[0] in self.taken:
            return fault(718, "ConflictInMappingEntry")
        elif self.only_permanent and given["NewLeaseDuration"] != "0":
            return fault(725)
        else:
            self.leases[key] = int(given["NewLeaseDuration"])
        return soap(f'<u:{action}Response xmlns:u="{IP}">{result}</u:{action}Response>')


@pytest.fixture
async def router(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeRouter]:
    fake = FakeRouter()

    async def search(note: Callable[[dict[str, str]], Awaitable[None]], *_: object) -> None:
        for location in (
            "http://[",
            f"http://localhost:{fake.port}/foreign",
            f"http://127.0.0.1:{fake.port}/description",
        ):
            await note({"_host": "127.0.0.1", "location": location})

    monkeypatch.setattr(upnp, "async_search", search)
    async with RawTestServer(fake.answer, host="127.0.0.1") as server:
        fake.port = server.port or 0
        yield fake
    assert "/foreign" not in fake.asked


async def renewed() -> PortMapping:
    mapping = PortMapping(PORT)
    async with asyncio.timeout(4):
        await mapping.renew()
    return mapping


@pytest.mark.parametrize("only_permanent", [False, True])
async def test_a_port_is_opened_and_closed(router: FakeRouter, only_permanent: bool) -> None:
    router.only_permanent = only_permanent
    mapping = await renewed()
    assert (mapping.external_host, mapping.external_port, mapping.failure) == (PUBLIC, PORT, "")
    assert router.leases == dict.fromkeys(BOTH, 0 if only_permanent else LEASE_SECONDS)
    await mapping.remove()
    assert not router.leases


async def test_another_port_is_taken_and_kept(router: FakeRouter) -> None:
    router.taken = {PORT}
    mapping = await renewed()
    first = mapping.external_port
    await mapping.renew()
    assert mapping.external_port == first != PORT
    assert len(router.leases) == 2


_ICON = "<iconList><icon><width/></icon></iconList>"
SLOPPY_DEVICES = {
    "an idle connection": device(service(PPP, "/idle"), service()),
    "two lines of one kind": device(inner=device(service()) + device(service(control="/idle"))),
    "another service is broken": device(service("urn:vendor:service:Lamp:1", actions="/missing"), service()),
    "another connection is broken": device(service(PPP, actions="/missing"), service()),
    "an icon without a size": device(service()).replace("<serviceList>", f"{_ICON}<serviceList>"),
    "deep nesting": "<device><deviceList>" * 2000 + device(service()) + "</deviceList></device>" * 2000,
}


@pytest.mark.parametrize("name", SLOPPY_DEVICES)
async def test_the_connection_in_use_is_found(router: FakeRouter, name: str) -> None:
    router.device = SLOPPY_DEVICES[name]
    assert (await renewed()).external_port == PORT


MALFORMED: dict[str, Callable[[], web.Response]] = {
    "empty": web.Response,
    "no XML": lambda: web.Response(text="<html><br></html>"),
    "no text": lambda: web.Response(body=b"\xff\xfe\x00<", content_type="text/xml", charset="utf-8"),
    "an entity": lambda: web.Response(text='<!DOCTYPE a [<!ENTITY b "c">]><a>&b;</a>'),
    "not gzip": lambda: web.Response(text="<a/>", headers={"Content-Encoding": "gzip"}),
    "a long header": lambda: web.Response(headers={"Server": "a" * 20_000}),
    "deep nesting": lambda: web.Response(text="<a>" * 5000 + "</a>" * 5000),
    "a redirect": lambda: web.Response(status=307, headers={"Location": "/foreign"}),
    "a fault without a number": lambda: fault("many"),
    "a fault that talks": lambda: fault(501, "no\n\x9b2J" * 5000),
    "a date": lambda: web.Response(
        text=action_list("<stateVariable><dataType>date</dataType><defaultValue>0</defaultValue></stateVariable>")
    ),
}


@pytest.mark.parametrize("subject", ["/description", "/actions", "GetExternalIPAddress", "AddPortMapping"])
@pytest.mark.parametrize("name", MALFORMED)
async def test_a_malformed_answer_is_a_failure_in_one_line(router: FakeRouter, subject: str, name: str) -> None:
    router.instead[subject] = always(MALFORMED[name])
    mapping = await renewed()
    assert mapping.external_port is None
    assert 0 < len(mapping.failure) < 200 and mapping.failure.isprintable()


async def test_a_port_that_stays_open_is_reported(router: FakeRouter, caplog: pytest.LogCaptureFixture) -> None:
    mapping = await renewed()
    router.instead["DeletePortMapping"] = always(MALFORMED["deep nesting"])
    await mapping.remove()
    assert f"did not close TCP port {PORT}" in caplog.text


async def test_a_control_url_on_another_host_is_not_called(router: FakeRouter) -> None:
    router.device = device(service(control=f"http://localhost:{router.port}/control"))
    assert (await renewed()).failure
    assert "GetExternalIPAddress" not in router.asked


async def test_a_huge_answer_is_not_read(router: FakeRouter) -> None:
    sent = 0

    async def flood(request: web.BaseRequest) -> web.StreamResponse:
        nonlocal sent
        response = web.StreamResponse()
        await response.prepare(request)
        for sent in range(64):  # noqa: B007
            await response.write(b" " * 2**20)
        return response

    router.instead["/description"] = flood
    assert (await renewed()).failure
    assert sent < 32


async def test_few_of_many_connections_are_tried(router: FakeRouter) -> None:
    router.device = device(*[service(control="/idle")] * 100)
    assert (await renewed()).failure
    assert len(router.asked) < 20


async def test_a_silent_router_is_asked_for_one_port_only(router: FakeRouter, monkeypatch: pytest.MonkeyPatch) -> None:
    async def grant_silently(request: web.BaseRequest) -> web.StreamResponse:
        await router.answer_well(request)
        await asyncio.sleep(1)
        return web.Response()

    monkeypatch.setattr(upnp, "ANSWER_SECONDS", 0.5)
    router.instead["AddPortMapping"] = grant_silently
    mapping = await renewed()
    assert mapping.failure and set(router.leases) == {(PORT, "TCP")}


async def test_the_choice_of_a_router_has_a_deadline(router: FakeRouter, monkeypatch: pytest.MonkeyPatch) -> None:
    async def dawdle(request: web.BaseRequest) -> web.StreamResponse:
        await asyncio.sleep(0.5)
        return await router.answer_well(request)

    monkeypatch.setattr(upnp, "CHOICE_SECONDS", 0.1)
    router.instead["/actions"] = dawdle
    assert "too slowly" in (await renewed()).failure


async def test_a_port_that_another_machine_has_taken_is_left_open(router: FakeRouter) -> None:
    mapping = await renewed()
    router.taken = {PORT}
    await mapping.renew()
    await mapping.remove()
    assert set(router.leases) == {(PORT, "TCP")}


async def test_a_permanent_lease_is_closed_after_a_failed_renewal(router: FakeRouter) -> None:
    router.only_permanent = True
    mapping = await renewed()
    router.instead["GetExternalIPAddress"] = always(lambda: fault(501))
    await mapping.renew()
    assert mapping.external_port is None
    await mapping.remove()
    assert not router.leases


async def test_a_canceled_renewal_leaves_no_lease(router: FakeRouter) -> None:
    async def cancel_first(request: web.BaseRequest) -> web.StreamResponse:
        renewal.cancel()
        return await router.answer_well(request)

    router.instead["AddPortMapping"] = cancel_first
    mapping = PortMapping(PORT)
    renewal = asyncio.create_task(mapping.renew())
    await asyncio.wait([renewal])
    await mapping.remove()
    assert "AddPortMapping" in router.asked and not router.leases


async def test_urls_are_relative_to_the_base_that_a_router_names(router: FakeRouter) -> None:
    other = FakeRouter()
    async with RawTestServer(other.answer, host="127.0.0.1") as server:
        router.device = f"<URLBase>http://127.0.0.1:{server.port}/</URLBase>{device(service(IP, 'control', 'actions'))}"
        assert (await renewed()).failure == ""
    assert other.leases.keys() == BOTH and not router.leases


@pytest.mark.parametrize("base", ["http://localhost:{port}/foreign/", "http://[", ""])
async def test_a_base_on_another_host_is_ignored(router: FakeRouter, base: str) -> None:
    router.device = f"<URLBase>{base.format(port=router.port)}</URLBase>{device(service(IP, 'control', 'actions'))}"
    assert (await renewed()).failure == ""
    assert router.leases.keys() == BOTH

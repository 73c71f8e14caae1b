"""The proxy that counts a node's requests."""

from collections import Counter

import aiohttp
from aiohttp import test_utils, web

from benchmarks import idle


async def test_requests_are_forwarded_and_counted_by_node() -> None:
    async def echo(request: web.Request) -> web.Response:
        return web.json_response({"result": await request.json()})

    chain = web.Application()
    chain.router.add_post("/", echo)
    requests = Counter[str]()
    async with (
        test_utils.TestServer(chain) as server,
        idle.counting_proxy(str(server.make_url("/")), requests) as proxy,
        aiohttp.ClientSession() as session,
    ):
        for name in ("trainer", "validator", "trainer"):
            async with session.post(f"{proxy}/{name}", json=name) as response:
                assert await response.json() == {"result": name}
    assert requests == {"trainer": 2, "validator": 1}

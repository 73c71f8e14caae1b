"""An upload that arrives in parts is the same upload, and unfinished ones are bounded."""

from typing import Any
from unittest.mock import Mock

import aiohttp
import pytest

from hydra_node.gateway.data import parts, uploads
from tests.unit.gateway.test_server import FULL, UPLOAD, serving, status

NAME, OTHER_NAME = 32 * "a", 32 * "b"


async def send_part(http: aiohttp.ClientSession, offset: int, body: bytes, name: str = NAME, **options: Any) -> int:
    return await status(http.post(f"/data/parts?upload={name}&offset={offset}", data=body, **options))


async def finish(http: aiohttp.ClientSession, offset: int, body: bytes, name: str = NAME, **options: Any) -> int:
    return await status(http.post(f"{UPLOAD}&upload={name}&offset={offset}", data=body, **options))


def sender(address: str) -> dict[str, Any]:
    return {"headers": {"X-Forwarded-For": address}}


async def test_parts_are_joined_in_order_and_used_once(monkeypatch: pytest.MonkeyPatch) -> None:
    parse = Mock(wraps=uploads.parse)
    monkeypatch.setattr(uploads, "parse", parse)
    async with serving() as (http, _):
        assert await send_part(http, 0, b"an abandoned attempt") == 200
        assert await send_part(http, 0, FULL[:100]) == 200
        assert await send_part(http, 0, b"another tab", OTHER_NAME) == 200
        assert await send_part(http, 100, FULL[100:3001]) == 200
        assert await send_part(http, 100, FULL[100:3001]) == 409  # a proxy has repeated it
        assert await finish(http, 3001, FULL[3001:]) == 200
        assert await finish(http, 3001, FULL[3001:]) == 409
    assert [call.args[1] for call in parse.call_args_list] == [FULL]


async def test_nobody_else_can_continue_an_upload() -> None:
    async with serving(behind_proxy=True) as (http, _):
        assert await send_part(http, 0, FULL[:100], **sender("8.8.8.8")) == 200
        assert await finish(http, 100, FULL[100:], **sender("9.9.9.9")) == 409
        assert await finish(http, 100, FULL[100:], **sender("8.8.8.8")) == 200


async def test_parts_lift_no_limit_on_the_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "MAX_UPLOAD_BYTES", len(FULL))
    async with serving() as (http, _):
        for last in (send_part, finish):
            assert await send_part(http, 0, FULL) == 200
            assert await last(http, len(FULL), b"x") == 413
        assert await send_part(http, -1, b"x") == await send_part(http, 0, b"x", "../name") == 400


async def test_a_flood_fills_only_its_own_share_and_only_until_it_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "MAX_HELD_BYTES", 10 * parts.FILE_BYTES)
    async with serving(behind_proxy=True) as (http, _):
        flood = [await send_part(http, 0, b"x", f"{number:032x}", **sender("8.8.8.8")) for number in range(4)]
        assert flood == [200, 200, 503, 503]
        for _ in range(4):  # neither a finished upload nor a refused one keeps its room
            assert await send_part(http, 0, FULL[:100], **sender("9.9.9.9")) == 200
            assert await finish(http, 100, FULL[100:], **sender("9.9.9.9")) == 200
            assert await send_part(http, 0, bytes(parts.FILE_BYTES), **sender("9.9.9.9")) == 503

        monkeypatch.setattr(parts, "EXPIRY_SECONDS", 0)
        assert await send_part(http, 1, b"x", 32 * "0", **sender("8.8.8.8")) == 200
        assert await send_part(http, 0, b"x", **sender("8.8.8.8")) == 200
        assert await finish(http, 2, b"x", 32 * "0", **sender("8.8.8.8")) == 409

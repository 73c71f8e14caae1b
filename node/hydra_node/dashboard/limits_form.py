"""The form with which the machine's page changes the limits. Its fields are those of `Limits`."""

import asyncio
from dataclasses import dataclass
from typing import Any

import msgspec
from aiohttp import web

from hydra_node.client.volunteer import Volunteer
from hydra_node.session.limits import Limits
from hydra_node.system.options import Option, options_of


@dataclass(frozen=True)
class LimitsForm:
    """Reads and saves the limits of the `volunteer`. The dashboard checks each request's session and origin."""

    volunteer: Volunteer

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/machine/limits", self._show), web.post("/machine/limits", self._save)]

    async def _show(self, _request: web.Request) -> web.StreamResponse:
        saved = await asyncio.to_thread(self.volunteer.saved_limits)
        defaults = Limits.for_volunteer()
        fields = [
            _field(option, saved.get(name, ""), getattr(defaults, name)) for name, option in options_of(Limits).items()
        ]
        return web.json_response(fields)

    async def _save(self, request: web.Request) -> web.StreamResponse:
        try:
            changes = msgspec.json.decode(await request.read(), type=dict[str, str])
        except (msgspec.DecodeError, RecursionError):
            raise web.HTTPBadRequest(text="Expected a JSON object with a text for each limit.") from None
        # Anything else would be refused too, but a key such as "self" must not become an argument's name.
        if not changes.keys() <= options_of(Limits).keys():
            raise web.HTTPBadRequest(text="Only limits can be changed here.")
        await asyncio.to_thread(self.volunteer.set_limits, **changes)
        return web.json_response({})


def _field(option: Option, saved: str, default: object) -> dict[str, Any]:
    return {
        "name": option.name,
        "help": option.help,
        "choices": ["yes", "no"] if option.kind is bool else list(option.choices),
        "value": saved,
        "default": _as_text(default),
    }


def _as_text(value: object) -> str:
    match value:
        case None:
            return "none"
        case bool():
            return "yes" if value else "no"
        case float():
            return f"{value:.12g}"
        case _:
            return str(value)

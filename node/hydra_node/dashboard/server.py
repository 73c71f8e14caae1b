"""The dashboard's HTTP routes, and the secret key that protects them.

Whoever has the key can act as the organizer, so the key must reach nobody else. It is in the fragment of the page's
link, which a browser never sends. The page keeps it in the storage of its own origin, and sends it in a header, which
no other site can make a browser do. A cookie would not serve: browsers send it to every port of a computer, including
that of another user's server.
"""

import asyncio
import hmac
from pathlib import Path
from typing import Any

from aiohttp import BodyPartReader, hdrs, web
from aiohttp.typedefs import Handler

from hydra_node.client.client import Client
from hydra_node.dashboard import commands, pages, uploads
from hydra_node.dashboard.actions import AnyAction, PageAction
from hydra_node.dashboard.group import describe_group
from hydra_node.dashboard.reviews import ReviewApi
from hydra_node.dashboard.tasks import SavedTask, TaskRunner
from hydra_node.dashboard.view import ChainWatcher
from hydra_node.errors import HydraError
from hydra_node.hosting.network import HostedNetwork
from hydra_node.system import filesystem
from hydra_node.web.server import WebServer, json_response, parse_json

_STATIC = Path(__file__).parent / "static"
_PATHS_WITHOUT_KEY = ("/static/", "/downloads/")
_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
        "media-src data:; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cache-Control": "no-store",
}


class Dashboard(WebServer):
    """The dashboard's HTTP server, which shows jobs and acts as the `client` for whoever sends the secret `key`.

    Args:
        client: The user as whom the dashboard acts.
        watcher: Reads the chain for the pages.
        runner: Runs the slow actions in worker processes.
        reviews: The routes for reviewing a campaign's items.
        key: The secret in the dashboard's link, which each request must send as a bearer token.
    """

    def __init__(self, client: Client, watcher: ChainWatcher, runner: TaskRunner, reviews: ReviewApi, key: str) -> None:
        self._client = client
        self._network = HostedNetwork(client)
        self._watcher = watcher
        self._runner = runner
        self._key = key.encode()
        self._client_in_use = asyncio.Lock()  # neither the client nor the network is thread-safe
        routes = [
            web.get("/jobs", self._page),
            web.get("/jobs/{job:[0-9]{1,18}}", self._page),
            web.get("/machine", self._page),
            web.get("/group", self._group),
            web.post("/commands", self._command),
            web.post("/tasks", self._start_task),
            web.delete("/tasks/{task}", self._delete_task),
            web.get("/downloads/{task}/{ticket}", self._download),
            *reviews.routes(),
        ]
        super().__init__(_STATIC, _HEADERS, routes, self._require_key, identify=self._identify_caller)

    def _identify_caller(self, request: web.Request) -> str:
        """Return a name for rate limits if a request has the key, or else "".

        Another local user's flood comes from the same address, and must not displace the key's owner.
        """
        shown = request.headers.get(hdrs.AUTHORIZATION, "").removeprefix("Bearer ").encode(errors="replace")
        return "user" if hmac.compare_digest(shown, self._key) else ""

    @web.middleware
    async def _require_key(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.path == "/" or request.path.startswith(_PATHS_WITHOUT_KEY) or self._identify_caller(request):
            return await handler(request)
        raise web.HTTPUnauthorized(text="This link is incomplete, or out of date.")

    # What the page shows

    async def _page(self, request: web.Request) -> web.StreamResponse:
        return json_response(await asyncio.to_thread(self._render, request.path, request.match_info.get("job", "")))

    def _render(self, path: str, job: str) -> dict[str, Any]:
        # The tasks come first. One that has opened a job is then never seen before the chain has that job.
        found = self._runner.tasks()
        tasks = {
            name: pages.describe_task(action, status) | self._download_of(task)
            for name, (task, action, status) in found.items()
        }
        with self._watcher.snapshot(overview=not job) as view:
            if path == "/machine":
                page: dict[str, Any] | None = pages.describe_machine(view, self._client.volunteer.status())
            else:
                page = pages.job_page(view, int(job)) if job else pages.overview(view)
            chain = {"id": view.chain_id, "now": view.now, "currency": view.currency, "is_hosted": view.is_hosted}
        return {"chain": chain, "page": page, "tasks": tasks}

    async def _group(self, request: web.Request) -> web.StreamResponse:
        def describe() -> dict[str, Any]:
            group = describe_group(self._client, self._network, with_members="members" in request.query)
            status = SavedTask(self._runner.folder / "train").status()
            return group | {"choices": pages.describe_choices(status, group["computers"])}

        async with self._client_in_use:
            return json_response(await asyncio.to_thread(describe))

    # What the page does

    async def _command(self, request: web.Request) -> web.StreamResponse:
        command = parse_json(await request.read(), commands.PageCommand, strict=False)
        async with self._client_in_use:
            return json_response(await asyncio.to_thread(commands.run, command, self._client, self._network))

    async def _start_task(self, request: web.Request) -> web.StreamResponse:
        """Take a multipart form whose first part is an action as JSON, and whose other parts are its files."""
        if request.content_type != "multipart/form-data" or request.content_length is None:
            raise HydraError("the request is not a form of a known size")
        form = await request.multipart()
        first = await form.next()
        fields = await first.read() if isinstance(first, BodyPartReader) else b""
        action: PageAction = parse_json(fields, AnyAction, strict=False)  # type: ignore[arg-type]  # a union
        if action.needs_host and self._client.session.host_key is None:
            raise HydraError("the dashboard spends nothing on a public chain", remedy="use the command line")
        with filesystem.scratch_folder(".upload-", self._runner.folder) as scratch:
            files = filesystem.private_directory(scratch.resolve() / "files")
            count = await uploads.receive(form, request.content_length, files)
            self._runner.start(action, files if count else None)
        return json_response({})

    async def _delete_task(self, request: web.Request) -> web.StreamResponse:
        await asyncio.to_thread(self._runner.delete, self._named_task(request))
        return json_response({})

    def _named_task(self, request: web.Request) -> SavedTask:
        found = self._runner.tasks().get(request.match_info["task"])  # so that no path is built from the request
        if found is None:
            raise web.HTTPNotFound(text="There is no such task.")
        return found[0]

    # Downloads. A link cannot show the key in a header, so it has a ticket that opens this one file and nothing else.

    def _ticket(self, task_name: str) -> str:
        return hmac.digest(self._key, task_name.encode(errors="replace"), "sha256").hex()

    def _download_of(self, task: SavedTask) -> dict[str, Any]:
        archive = task.archive()
        if archive is None:
            return {}
        name = task.folder.name
        download = {"url": f"/downloads/{name}/{self._ticket(name)}", "size": archive.stat().st_size}
        return {"download": download} | pages.model_inputs(archive.with_suffix(""))

    async def _download(self, request: web.Request) -> web.StreamResponse:
        shown = request.match_info["ticket"].encode(errors="replace")
        # In constant time, or the speed of refusals would reveal the ticket byte by byte.
        is_valid = hmac.compare_digest(shown, self._ticket(request.match_info["task"]).encode())
        path = self._named_task(request).archive() if is_valid else None
        if path is None:
            raise web.HTTPNotFound(text="This download is out of date. Start it again from the page.")
        return web.FileResponse(path, headers={hdrs.CONTENT_DISPOSITION: f'attachment; filename="{path.name}"'})

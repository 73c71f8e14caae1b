"""The dashboard's server: its HTTP routes, the secret key that protects them, and `run_dashboard`, which starts it.

Whoever has the key can act as the organizer, so the key must reach nobody else. It is in the fragment of the page's
link, which a browser never sends. The page keeps it in the storage of its own origin, and sends it in a header, which
no other site can make a browser do. A cookie would not serve: browsers send it to every port of a computer, including
that of another user's server.
"""

import asyncio
import contextlib
import hmac
import secrets
import ssl
from collections.abc import Sequence
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import BodyPartReader, hdrs, web
from aiohttp.typedefs import Handler

from hydra_node.chain.rpc.client import RETRY_SECONDS
from hydra_node.client.client import Client
from hydra_node.collection.folder import Collection
from hydra_node.dashboard import commands, pages
from hydra_node.dashboard.actions import CreateCampaign, ExportDataset, PageAction, ReopenCollection
from hydra_node.dashboard.chat import ChatApi
from hydra_node.dashboard.collections import describe_changes
from hydra_node.dashboard.group import describe_group
from hydra_node.dashboard.judging import groups_by_code
from hydra_node.dashboard.reviews import ReviewApi
from hydra_node.dashboard.sentences import SentenceApi
from hydra_node.dashboard.tasks import AnyAction, SavedTask, TaskRunner
from hydra_node.dashboard.transcripts.routes import TranscriptApi, describe_models, describe_texts
from hydra_node.dashboard.upkeep import delete_copies_of_other_chains, keep_tasks_going
from hydra_node.dashboard.uploads import receive_uploads
from hydra_node.dashboard.view import ChainView, ChainWatcher
from hydra_node.errors import HydraError
from hydra_node.events import DashboardStarted, Listener
from hydra_node.gateway.server import listen_url, load_certificate
from hydra_node.hosting.certificate import ensure_certificate
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.network import HostedNetwork
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.networks.own_host import own_collections
from hydra_node.p2p.address import parse_listen
from hydra_node.session.node import WalletNode
from hydra_node.session.operation import Operation
from hydra_node.session.own_host import HOST_FOLDER
from hydra_node.storage.withdrawals import network_name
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

WEB = "127.0.0.1:0"
"""The dashboard's default address, which is any free port on loopback.

Another user of the computer can pose as the dashboard while it is down, and learn its next key if the port stays the
same. A free port makes that harder; see the threat model.
"""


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
        chat = ChatApi(runner)
        routes = [
            web.get("/jobs", self._page),
            web.get("/jobs/{job:[0-9]{1,18}}", self._page),
            web.get("/machine", self._page),
            web.get("/group", self._group),
            web.post("/commands", self._command),
            web.post("/tasks", self._start_task),
            web.post("/tasks/{task}/cancel", self._cancel_task),
            web.delete("/tasks/{task}", self._delete_task),
            web.get("/downloads/{task}/{ticket}", self._download),
            *chat.routes(),
            *reviews.routes(),
            *SentenceApi(client, runner.expire).routes(),
            *TranscriptApi(client, self._own_collection, reviews.names, runner.expire).routes(),
        ]
        super().__init__(_STATIC, _HEADERS, routes, self._require_key, identify=self._identify_caller)
        self._app.on_shutdown.append(chat.on_shutdown)

    def _own_collection(self, campaign: int) -> Collection | None:
        collections = own_collections(self._client.config.home, self._client.session.host_key)
        return collections.get(campaign) if collections else None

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
        downloads = {name: self._download_of(task) for name, (task, _, _) in found.items()}
        collection = self._own_collection(int(job)) if job else None
        number = collection.number if collection else int(job or 0)
        download = ExportDataset(number=number).task_name if job else "datasets"
        with self._watcher.snapshot(overview=not job) as view:
            tasks = {name: pages.describe_task(view, *each) | downloads[name] for name, each in found.items()}
            if path == "/machine":
                page: dict[str, Any] | None = pages.describe_machine(view, self._client.volunteer.status())
            else:
                page = pages.job_page(view, number) if job else pages.overview(view)
            if page and collection and page["is_own"]:
                page |= describe_changes(collection)
                page |= describe_texts(collection) | describe_models(view, self._client.config.home)
            if download in found:
                tasks[download]["is_outdated"] = pages.is_outdated(view, found[download][2])
            chain = {"id": view.chain_id, "now": view.now, "currency": view.currency, "is_hosted": view.is_hosted}
        return {"chain": chain, "page": page, "tasks": tasks}

    async def _group(self, request: web.Request) -> web.StreamResponse:
        def describe() -> dict[str, Any]:
            group = describe_group(self._client, self._network, with_members="members" in request.query)
            status = SavedTask(self._runner.folder / "train").status()
            limits = self._client.volunteer.limits()
            return group | {"choices": pages.describe_choices(status, group["computers"], group["own_trainer"], limits)}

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
            count = await receive_uploads(form, request.content_length, files)
            self._runner.start(await asyncio.to_thread(self._checked, action), files if count else None)
        return json_response({})

    def _checked(self, action: PageAction) -> PageAction:
        """Return an action with its `withdrawals` as of now. Raises HydraError if it conflicts with what exists."""
        with self._watcher.snapshot(overview=True) as view:
            _require_distinct_title(view, action)
            marks = action.withdrawal_marks(view)
        return msgspec.structs.replace(action, withdrawals=marks)

    async def _cancel_task(self, request: web.Request) -> web.StreamResponse:
        await asyncio.to_thread(self._runner.cancel, self._named_task(request))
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


def _require_distinct_title(view: ChainView, action: PageAction) -> None:
    """Raise HydraError if an action would open a collection that people could mistake for another."""
    if isinstance(action, CreateCampaign) and (other := pages.find_namesake(view, action.title)):
        remedy = f"choose another, or add to collection {other} on its page"
        raise HydraError("--title is that of another collection", remedy=remedy)
    # A collection that was closed without any item has given up its title.
    collection = view.reviews.collection(action.number) if isinstance(action, ReopenCollection) else None
    is_empty = collection is not None and not collection.uploads()
    if collection and is_empty and (other := pages.find_namesake(view, collection.terms.title, collection.number)):
        raise HydraError(f"collection {other} has the same title", remedy="add to that one instead")


def run_dashboard(client: Client, *, web: str = WEB, keystores: Sequence[Path] = ()) -> Operation[None]:
    """Serve the dashboard, a web page for following and running jobs, in the background until it is canceled.

    The event `DashboardStarted` has its secret link.

    Args:
        client: Whose jobs the dashboard shows. On a hosted network, the dashboard also acts as this client.
        web: HOST:PORT of the page. Anywhere but on loopback, it is served with HTTPS and a certificate of its own.
        keystores: The directories of the wallets to show by name. Default: the client's.
    """
    address, port = parse_listen(web)
    key = secrets.token_urlsafe(24)  # new for each run, so that a key which has leaked expires
    session = client.session
    wallets = partial(session.wallet_names, keystores)
    home = session.config.home
    chain = session.connect(signing=False, daemon=True)
    chain.history.refresh()
    # A host that restores a backup gives the later numbers to other jobs, which must not get these jobs' models.
    rollbacks = chain.history.rollbacks
    restores = [each.lost_hash[-8:] for each in rollbacks[-1:]]
    folder = filesystem.private_directory(home / "dashboard" / "-".join([network_name(chain), *restores]))
    tls: ssl.SSLContext | None = None
    if not ip_address(address).is_loopback:
        tls = load_certificate(ensure_certificate(folder / "page.pem", "hydra.local"), None)

    async def serve(report: Listener) -> None:
        async with contextlib.AsyncExitStack() as stack:
            host = await stack.enter_async_context(WalletNode(session).guest(chain))
            chain.rpc.outages.patience = RETRY_SECONDS  # from now on, the page shows an outage and asks again
            watcher = stack.enter_context(contextlib.closing(ChainWatcher(chain, host.ipfs, wallets, home)))
            runner = TaskRunner(folder, session.config.environment())
            stack.enter_context(runner.running())
            await asyncio.to_thread(delete_copies_of_other_chains, runner)
            groups = partial(groups_by_code, HostFolder(home / HOST_FOLDER)) if session.host_key else dict
            blocks = StoreClient(host.store)
            reviews = ReviewApi(watcher.index_of, wallets, watcher.names, runner.expire, blocks, groups)
            server = Dashboard(client, watcher, runner, reviews, key)
            async with server.running(address, port, tls) as chosen:
                url = f"{listen_url(address, chosen, secure=tls is not None)}#key={key}"
                report(DashboardStarted(f"press Ctrl-C to stop; the dashboard is at {url}", url))
                await keep_tasks_going(runner, watcher, client, until=lambda: chain.history.rollbacks != rollbacks)
                raise HydraError("the host has restored a backup", remedy="start the dashboard again")

    return session.start(serve, daemon=chain)

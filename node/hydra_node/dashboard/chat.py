"""The dashboard's route for chatting with a job's language model, whose answer streams to the page.

Loading a model takes longer than most answers, so a child process keeps the latest one for a few minutes. The server
itself never imports torch. `chat_worker` describes the lines that the two exchange.
"""

import asyncio
import contextlib
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from aiohttp import web

from hydra_node.dashboard.actions import ExportModel
from hydra_node.dashboard.pages import model_inputs
from hydra_node.dashboard.tasks import SavedTask, TaskRunner
from hydra_node.errors import HydraError
from hydra_node.system import processes
from hydra_node.web.server import IDLE_SECONDS, parse_json

KEPT_SECONDS = 300
MAX_CHAT_BYTES = 1 << 18
_END = b'{"is_done":true}\n'
_STOPPED = b'{"error":"The model has stopped. This computer may have too little memory for it."}\n'


class _Message(msgspec.Struct, forbid_unknown_fields=True):
    role: Literal["user", "assistant"]
    content: str


class _Chat(msgspec.Struct, forbid_unknown_fields=True):
    messages: Annotated[list[_Message], msgspec.Meta(min_length=1, max_length=1000)]


class ChatApi:
    """Answers chats, one at a time, with the models that the `runner`'s tasks have prepared."""

    def __init__(self, runner: TaskRunner) -> None:
        self._runner = runner
        self._in_use = asyncio.Lock()
        self._worker: subprocess.Popen[bytes] | None = None
        self._loaded: tuple[Path, int] | None = None  # the worker's export, and when that was written
        self._timer: asyncio.TimerHandle | None = None

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/jobs/{number:[1-9][0-9]{0,16}}/chat", self._chat)]

    async def on_shutdown(self, _app: web.Application) -> None:
        self.close()

    def close(self) -> None:
        """End the worker, and so free its model's memory."""
        if self._timer:
            self._timer.cancel()
        worker, self._worker, self._loaded = self._worker, None, None
        if worker:
            worker.kill()
            worker.wait()

    async def _chat(self, request: web.Request) -> web.StreamResponse:
        """Take a chat that ends with the user's message, and respond with the worker's lines as they come."""
        if not request.content_length or request.content_length > MAX_CHAT_BYTES:
            raise HydraError("the chat is too long", remedy="shorten the message, or start a new chat")
        chat = parse_json(await asyncio.wait_for(request.content.read(), IDLE_SECONDS), _Chat)
        if [each.role for each in chat.messages] != ["user", "assistant"] * (len(chat.messages) // 2) + ["user"]:
            raise HydraError("the chat must begin and end with the user, who takes turns with the model")
        task = SavedTask(self._runner.folder / ExportModel(number=int(request.match_info["number"])).task_name)
        async with self._in_use:
            if request.transport is None:  # the user has pressed Stop while another answer was written
                raise web.HTTPRequestTimeout
            worker = self._worker_for(task)
            response = web.StreamResponse(headers={"Content-Type": "application/jsonl"})
            await response.prepare(request)
            is_ready = False
            try:
                with contextlib.suppress(ConnectionError):  # the user has pressed Stop
                    async for line in _exchange(worker, msgspec.json.encode(chat.messages)):
                        is_ready = line == _END
                        await response.write(line)
            finally:
                self._keep_or_close(is_ready=is_ready)
            return response

    def _worker_for(self, task: SavedTask) -> subprocess.Popen[bytes]:
        archive = task.archive()
        if archive is None or not model_inputs(archive.with_suffix(""))["is_chat"]:
            raise HydraError("this job has no prepared language model", remedy="prepare it on the job's page")
        export = archive.with_suffix(""), archive.stat().st_mtime_ns  # the model is exported again when its job ends
        if self._timer:
            self._timer.cancel()
        if self._worker is None or self._worker.poll() is not None or self._loaded != export:
            self.close()
            arguments = (str(task.folder), str(export[0]), str(os.getpid()))
            command = processes.python_command("-m", "hydra_node.dashboard.chat_worker", *arguments)
            self._worker = processes.spawn(
                command, self._runner.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
            self._loaded = export
        return self._worker

    def _keep_or_close(self, *, is_ready: bool) -> None:
        if is_ready:
            self._timer = asyncio.get_running_loop().call_later(KEPT_SECONDS, self.close)
        else:  # it would go on writing an answer that nobody reads
            self.close()


async def _exchange(worker: subprocess.Popen[bytes], chat: bytes) -> AsyncIterator[bytes]:
    """Send a chat to the worker, and yield its lines up to the last one of its answer."""
    assert worker.stdin and worker.stdout
    requests, lines = worker.stdin, worker.stdout

    def send() -> None:
        with contextlib.suppress(OSError):  # the worker has ended, which its output shows
            requests.write(chat + b"\n")
            requests.flush()

    await asyncio.to_thread(send)
    while line := await asyncio.to_thread(lines.readline):
        yield line
        if line == _END or line.startswith(b'{"error"'):
            return
    yield _STOPPED

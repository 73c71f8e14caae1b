"""Let the confirmed people of a hosted network dictate to the speech model that its organizer has shared.

What people dictate is not kept. A clip goes from the request through a pipe to the model, and its text comes back the
same way: neither reaches a file or a log. The model runs in a process of its own, which ends when nobody needs it, so
the page neither holds its memory nor shares its failures.
"""

import asyncio
import contextlib
import json
import logging
import re
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Callable
from pathlib import Path

from aiohttp import web

from hydra_node.datasets import audio
from hydra_node.datasets.annotations import marks
from hydra_node.gateway.data.campaigns import read_chunks
from hydra_node.gateway.people.access import person_of, reload_person
from hydra_node.gateway.people.store import PeopleStore, Person, PersonState
from hydra_node.system.processes import python_command
from hydra_node.transcription.dictating import LENGTH

MAX_WAITING = 8
"""How many clips may wait for the model, which hears one at a time."""
ANSWER_SECONDS = 180.0
"""How long the model may take for one clip, including the time to load it."""
IDLE_SECONDS = 600.0
_WORKER = ("-m", "hydra_node.transcription.dictating")
_CAPTION = re.compile(r"\([^()]*\)|\*[^*]*\*")  # Whisper has learned from subtitles, such as "(wind blowing)"

_log = logging.getLogger(__name__)


class DictationApi:
    """The HTTP route /dictation, which answers a clip of 16-bit samples at 16 kHz with its text.

    Args:
        book: The network's people.
        shared_model: Returns the folder of the shared model, or None if there is none.
    """

    def __init__(self, book: PeopleStore, shared_model: Callable[[], Path | None]) -> None:
        self._book = book
        self._shared_model = shared_model
        self._speaking: set[str] = set()  # the accounts that have a request in progress
        self._waiting = 0
        self._turn = asyncio.Lock()
        self._process: Process | None = None
        self._loaded: object = None
        self._is_idle = True

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for the gateway's server."""
        return [web.get("/dictation", self._offer), web.post("/dictation", self._dictate)]

    async def run(self) -> None:
        """Until canceled, end the model's process whenever nobody has dictated for `IDLE_SECONDS`, and in the end."""
        try:
            while True:
                self._is_idle = True
                await asyncio.sleep(IDLE_SECONDS)
                async with self._turn:
                    if self._is_idle:
                        await self._stop()
        finally:
            await self._stop()

    async def _offer(self, request: web.Request) -> web.StreamResponse:
        may_dictate = person_of(request).state is PersonState.CONFIRMED and self._shared_model() is not None
        return web.json_response({"max_samples": audio.MAX_SAMPLES if may_dictate else 0})

    async def _dictate(self, request: web.Request) -> web.StreamResponse:
        person = person_of(request)
        self._model_for(person)
        if person.account in self._speaking:
            raise web.HTTPTooManyRequests(text="Wait until your last recording is written down.")
        self._speaking.add(person.account)
        try:
            clip = b"".join([chunk async for chunk in read_chunks(request, 2 * audio.MAX_SAMPLES)])
            if not clip or len(clip) % 2:
                raise web.HTTPBadRequest(text="The recording is damaged. Record it again.")
            return web.json_response({"text": _spoken_words(await self._in_turn(person, clip))})
        finally:
            self._speaking.discard(person.account)

    def _model_for(self, person: Person) -> Path:
        if reload_person(self._book, person).state is not PersonState.CONFIRMED:
            raise web.HTTPForbidden(text="The organizer has to confirm you first.")
        model = self._shared_model()
        if model is None:
            raise web.HTTPNotFound(text="The organizer shares no model right now.")
        return model

    async def _in_turn(self, person: Person, clip: bytes) -> str:
        if self._waiting >= MAX_WAITING:
            raise web.HTTPServiceUnavailable(text="Many people are dictating. Try again in a moment.")
        self._waiting += 1
        try:
            async with self._turn:
                self._is_idle = False
                model = self._model_for(person)  # either may have changed while the clip has waited
                try:
                    return await asyncio.wait_for(self._transcribe(model, clip), ANSWER_SECONDS)
                except BaseException as error:
                    await self._stop()  # or the next person could get this clip's text
                    if not isinstance(error, OSError | ValueError | RuntimeError):  # uvloop's, for a closed pipe
                        raise
                    _log.warning("the shared model in %s has failed (%s)", model, type(error).__name__)
                    raise web.HTTPServiceUnavailable(text="The model has failed. Tell the organizer.") from None
        finally:
            self._waiting -= 1

    async def _transcribe(self, model: Path, clip: bytes) -> str:
        # A withdrawal rewrites the model's n-grams, after which the loaded ones must go.
        version = await asyncio.to_thread(lambda: {each: each.stat().st_mtime_ns for each in model.iterdir()})
        if self._process is None or self._process.returncode is not None or version != self._loaded:
            await self._stop()
            command = python_command(*_WORKER, str(model))
            self._process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL)
            self._loaded = version
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(LENGTH.pack(len(clip)) + clip)
        await self._process.stdin.drain()
        return str(json.loads(await self._process.stdout.readline()))

    async def _stop(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            with contextlib.suppress(ProcessLookupError):  # it has ended by itself
                process.kill()
            await process.wait()


def _spoken_words(heard: str) -> str:
    """Return a model's text without its remarks about the sound, such as "[BLANK_AUDIO]"."""
    text = marks.remove(heard)
    return "" if _CAPTION.fullmatch(text) else text

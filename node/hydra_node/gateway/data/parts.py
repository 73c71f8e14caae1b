"""Join an upload that arrives in several requests, because a proxy refuses a large one. nginx's default limit is 1 MiB.

Sending fewer items at once would not do: one recording can exceed that limit, and a campaign takes only so many
submissions. So the page cuts the bytes, and names the upload with a random number:

    POST /data/parts?upload=NAME&offset=0
    POST /data/parts?upload=NAME&offset=1000000
    POST /data/submissions?campaign=1&upload=NAME&offset=2000000

The last request is an ordinary upload whose body continues the earlier ones. Until it arrives, they wait in a file
without a name, so neither a crash nor an abandoned upload leaves a recording on the disk.
"""

import asyncio
import contextlib
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import IO, Annotated

import msgspec
from aiohttp import web

from hydra_node.gateway.data.budget import fits_share
from hydra_node.gateway.data.uploads import MAX_UPLOAD_BYTES
from hydra_node.web.server import client_key, parse_query

MAX_HELD_BYTES = 2**30
"""The temporary space for all unfinished uploads. Each person or IP subnet gets only a share of it."""
FILE_BYTES = 2**20
"""What each unfinished upload counts for besides its content. This bounds the number of open files."""
EXPIRY_SECONDS = 600.0
"""How long an upload waits for its next part. A proxy passes a part on only once it has all of it."""


class _PartQuery(msgspec.Struct):
    upload: Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-f]{32})?\Z")] = ""
    offset: Annotated[int, msgspec.Meta(ge=0, le=MAX_UPLOAD_BYTES)] = 0


@dataclass
class _Unfinished:
    client: str
    file: IO[bytes]
    size: int = 0
    expiry: asyncio.TimerHandle | None = None


class UploadParts:
    """The beginnings of the uploads whose last request has yet to arrive. Only the event loop may use them."""

    def __init__(self) -> None:
        self._waiting: dict[tuple[str, str], _Unfinished] = {}  # by client and name; a request takes its own out
        self._held = Counter[str]()

    async def append(self, request: web.Request, chunks: AsyncIterator[bytes]) -> None:
        """Add the body of a request, which `chunks` yields, to the upload that it names. The offset 0 starts that anew.

        Raises:
            HTTPException: The earlier parts are gone, the upload is too large, or its sender has used up its share.
        """
        query, client = parse_query(request, _PartQuery), client_key(request)
        key = (client, query.upload)
        with contextlib.ExitStack() as on_failure:
            if query.offset:
                upload = self._take(key, query.offset)
            else:
                self._drop(key)
                upload = self._begin(client)
            on_failure.callback(self._close, upload)
            async for chunk in chunks:
                if upload.size + len(chunk) > MAX_UPLOAD_BYTES:
                    raise web.HTTPRequestEntityTooLarge(MAX_UPLOAD_BYTES, upload.size, text="Too many items.")
                self._reserve(client, len(chunk))
                upload.size += len(chunk)
                upload.file.write(chunk)
            on_failure.pop_all()
        self._drop(key)  # another request may have used the name meanwhile
        upload.expiry = asyncio.get_running_loop().call_later(EXPIRY_SECONDS, self._drop, key)
        self._waiting[key] = upload

    @contextlib.contextmanager
    def beginning(self, request: web.Request) -> Iterator[IO[bytes] | None]:
        """Yield the file with the bytes that precede a request's body, or None if there are none, and then delete it.

        Raises:
            HTTPConflict: The earlier parts are gone, as after a restart. The page then sends all of them again.
        """
        query = parse_query(request, _PartQuery)
        if not query.offset:
            yield None
            return
        upload = self._take((client_key(request), query.upload), query.offset)
        try:
            upload.file.seek(0)
            yield upload.file
        finally:
            self._close(upload)

    def _begin(self, client: str) -> _Unfinished:
        file = tempfile.TemporaryFile()  # noqa: SIM115  it outlives the request
        with contextlib.ExitStack() as on_failure:
            on_failure.enter_context(file)
            self._reserve(client, FILE_BYTES)
            on_failure.pop_all()
        return _Unfinished(client, file)

    def _take(self, key: tuple[str, str], size: int) -> _Unfinished:
        upload = self._waiting.get(key)
        if upload is None or upload.size != size:
            raise web.HTTPConflict(text="The upload has expired. Submit it again.")
        assert upload.expiry is not None
        upload.expiry.cancel()
        return self._waiting.pop(key)

    def _drop(self, key: tuple[str, str]) -> None:
        if upload := self._waiting.get(key):
            self._close(self._take(key, upload.size))

    def _reserve(self, client: str, size: int) -> None:
        if not fits_share(self._held, client, size, MAX_HELD_BYTES):
            raise web.HTTPServiceUnavailable(text="The gateway is busy. Try again in a moment.")
        self._held[client] += size

    def _close(self, upload: _Unfinished) -> None:
        self._held -= Counter({upload.client: FILE_BYTES + upload.size})
        upload.file.close()

"""Reading the arguments and bodies of Kubo RPC calls, and the forms of their answers."""

import contextlib
import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from aiohttp import BodyPartReader, MultipartReader, web
from aiohttp.http_exceptions import HttpProcessingError

from hydra_node.storage.errors import StorageError, TooLargeError
from hydra_node.storage.ipld import unixfs
from hydra_node.storage.ipld.cid import Codec
from hydra_node.storage.ipld.layout import MAX_BLOCK_BYTES

CODECS = {
    "raw": Codec.RAW,
    "protobuf": Codec.DAG_PB,
    "dag-pb": Codec.DAG_PB,
    "v0": Codec.DAG_PB,
    "cbor": Codec.DAG_CBOR,
    "dag-cbor": Codec.DAG_CBOR,
}
"""Every name under which Kubo's versions take these codecs."""

_DURATION = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h)")
_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}


class InvalidRequestError(StorageError):
    """A call with arguments this server cannot serve."""


def error_answer(message: str, status: int = 500) -> web.Response:
    """Kubo's form of an error."""
    return web.json_response({"Message": message, "Code": 0, "Type": "error"}, status=status)


def json_lines(objects: Sequence[Any]) -> web.Response:
    """Objects as Kubo streams them, one a line."""
    return web.Response(text="".join(json.dumps(o) + "\n" for o in objects), content_type="application/json")


def argument(request: web.Request) -> str:
    """The first `arg` of a call; raises InvalidRequestError without one."""
    return arguments(request)[0]


def arguments(request: web.Request) -> list[str]:
    """Every `arg` of a call; raises InvalidRequestError without one."""
    found = request.query.getall("arg", [])
    if not found:
        raise InvalidRequestError('argument "ipfs-path" is required')
    return found


def flag(request: web.Request, name: str, default: bool) -> bool:
    """A boolean option; raises InvalidRequestError."""
    text = request.query.get(name, str(default)).lower()
    if text not in ("true", "false", "1", "0"):
        raise InvalidRequestError(f"option {name}={text}", expected="true or false")
    return text in ("true", "1")


def number(request: web.Request, name: str, default: int) -> int:
    """A whole-number option, not negative; raises InvalidRequestError."""
    text = request.query.get(name, str(default))
    if not re.fullmatch(r"\d{1,19}", text):
        raise InvalidRequestError(f"option {name}={text}", expected="a whole number")
    return int(text)


def codec_named(request: web.Request, name: str) -> Codec:
    """The codec of a name, for a call that hashes with SHA2-256; raises InvalidRequestError."""
    if request.query.get("mhtype", "sha2-256") != "sha2-256":
        raise InvalidRequestError(f"hash function {request.query['mhtype']}", expected="sha2-256")
    if name not in CODECS:
        raise InvalidRequestError(f"codec {name}", expected="raw, dag-pb or dag-cbor")
    return CODECS[name]


async def multipart(request: web.Request) -> MultipartReader:
    """The reader of the body's parts; raises InvalidRequestError for another body."""
    if not request.content_type.startswith("multipart/"):
        raise InvalidRequestError(f"a body of type {request.content_type}", expected="multipart/form-data")
    with _well_formed():
        return await request.multipart()


async def next_file(reader: MultipartReader) -> BodyPartReader | None:
    """The next part of the body, None after the last; raises InvalidRequestError for what is no file."""
    with _well_formed():
        part = await reader.next()
    if isinstance(part, MultipartReader):
        raise InvalidRequestError("a nested multipart upload", expected="files and directories")
    return part


async def next_chunk(part: BodyPartReader) -> bytes:
    """The next bytes of a file, none at its end; raises InvalidRequestError."""
    with _well_formed():
        return await part.read_chunk(unixfs.CHUNK_BYTES)


@contextlib.contextmanager
def _well_formed() -> Iterator[None]:
    """What aiohttp raises for a body that breaks the rules, as InvalidRequestError."""
    try:
        yield
    except (ValueError, AssertionError, HttpProcessingError) as error:
        raise InvalidRequestError(f"malformed multipart body ({error})") from error


async def one_block(request: web.Request) -> bytes:
    """The first part of the body, at most one block."""
    part = await next_file(await multipart(request))
    if part is None:
        raise InvalidRequestError("the body holds no file")
    data = bytearray()
    while chunk := await next_chunk(part):
        data += chunk
        if len(data) > MAX_BLOCK_BYTES:
            raise TooLargeError("the block is too large", expected=f"at most {MAX_BLOCK_BYTES} bytes")
    return bytes(data)


def duration(request: web.Request, name: str, default: float) -> float:
    """Seconds of an option in Go's notation; raises InvalidRequestError."""
    text = request.query.get(name)
    if text is None:
        return default
    if not re.fullmatch(f"({_DURATION.pattern})+", text):
        raise InvalidRequestError(f"option {name}={text!r}", expected="a duration such as 30s or 1m30s")
    return sum(float(amount) * _UNITS[unit] for amount, unit in _DURATION.findall(text))

"""Request parsing and response formatting for the Kubo RPC API. Parsers raise InvalidRequestError."""

import contextlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from aiohttp import BodyPartReader, MultipartReader, web
from aiohttp.http_exceptions import HttpProcessingError

from hydra_node.ipfs.errors import StorageError, TooLargeError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid, Codec

_CODECS = {"raw": Codec.RAW, "dag-pb": Codec.DAG_PB, "dag-cbor": Codec.DAG_CBOR}
_DURATION = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h)")
_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}


class InvalidRequestError(StorageError):
    """A request has invalid or unsupported arguments."""


def error_response(message: str, status: int = 500) -> web.Response:
    return web.json_response({"Message": message, "Code": 0, "Type": "error"}, status=status)


def json_lines(objects: Sequence[Any]) -> web.Response:
    return web.Response(text="".join(json.dumps(o) + "\n" for o in objects), content_type="application/json")


def cid_argument(request: web.Request) -> Cid:
    """Return the request's only argument. Raises InvalidCidError if it is not a CID."""
    found = request.query.getall("arg", [])
    if len(found) != 1:
        raise InvalidRequestError(f"the request has {len(found)} arguments", expected="one CID")
    return Cid.parse(found[0])


def require_options(request: web.Request, supported: Mapping[str, str]) -> None:
    """Reject options of Kubo's that have any value other than the only one implemented here."""
    for name, value in supported.items():
        given = request.query.get(name, value)
        if given.lower() != value:
            raise InvalidRequestError(f"unsupported option {name}={given}", expected=value or "no value")


def parse_codec(request: web.Request) -> Codec:
    name = request.query.get("cid-codec", "raw")
    if name not in _CODECS:
        raise InvalidRequestError(f"unsupported codec {name}", expected="raw, dag-pb or dag-cbor")
    return _CODECS[name]


def parse_bool(request: web.Request, name: str, default: bool) -> bool:
    text = request.query.get(name, str(default)).lower()
    if text not in ("true", "false", "1", "0"):
        raise InvalidRequestError(f"invalid option {name}={text}", expected="true or false")
    return text in ("true", "1")


def parse_uint(request: web.Request, name: str, default: int) -> int:
    text = request.query.get(name, str(default))
    if not re.fullmatch(r"\d{1,19}", text):
        raise InvalidRequestError(f"invalid option {name}={text}", expected="a non-negative integer")
    return int(text)


async def multipart(request: web.Request) -> MultipartReader:
    if not request.content_type.startswith("multipart/"):
        raise InvalidRequestError(f"unsupported content type {request.content_type}", expected="multipart/form-data")
    with _translate_errors():
        return await request.multipart()


async def next_file(reader: MultipartReader) -> BodyPartReader | None:
    """Return the next part of a multipart body, or None after the last."""
    with _translate_errors():
        part = await reader.next()
    if isinstance(part, MultipartReader):
        raise InvalidRequestError("nested multipart uploads are not supported", expected="files and directories")
    return part


async def next_chunk(part: BodyPartReader) -> bytes:
    with _translate_errors():
        return await part.read_chunk(unixfs.CHUNK_BYTES)


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except (ValueError, AssertionError, HttpProcessingError) as error:
        raise InvalidRequestError(f"malformed multipart body ({error})") from error


async def read_block(request: web.Request) -> bytes:
    """Read the first part of the body, up to the block size limit."""
    part = await next_file(await multipart(request))
    if part is None:
        raise InvalidRequestError("the request body contains no file")
    data = bytearray()
    while chunk := await next_chunk(part):
        data += chunk
        if len(data) > MAX_BLOCK_BYTES:
            raise TooLargeError("the block is too large", expected=f"at most {MAX_BLOCK_BYTES} bytes")
    return bytes(data)


def parse_duration(request: web.Request, name: str, default: float) -> float:
    """Parse an option in Go duration syntax and return it in seconds."""
    text = request.query.get(name)
    if text is None:
        return default
    if not re.fullmatch(f"({_DURATION.pattern})+", text):
        raise InvalidRequestError(f"invalid option {name}={text!r}", expected="a duration such as 30s or 1m30s")
    return sum(float(amount) * _UNITS[unit] for amount, unit in _DURATION.findall(text))

"""Turn a submitted item, which may be hostile, into texts, pictures and sound that are safe to show."""

import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hydra_node.collection.review.submissions import ReviewedItem
from hydra_node.collection.status import ItemState
from hydra_node.datasets import audio, images
from hydra_node.datasets.campaign_manifest import CheckResult
from hydra_node.datasets.columns import Row
from hydra_node.protocol.campaigns.clip_quality import ClipFault

_INVISIBLE_CATEGORIES = ("Cc", "Cf", "Cs", "Zl", "Zp")
_HARMLESS = "\n\t\u200c\u200d"  # Persian, Indic scripts and emoji need the two joiners
_SHOWN_NUMBERS = 64


@dataclass(frozen=True)
class Cell:
    """One displayable part of a submitted item: the value of a column, or one message of a chat.

    Attributes:
        name: The column's name, or the role of the message's author.
        text: The value with invisible characters spelled out, or a description of a picture or recording.
        png: A picture, if the part is one. It is encoded here from raw pixels, so no contributor's file is passed on.
        wav: A recording, if the part is one. It is likewise encoded from raw samples.
    """

    name: str
    text: str
    png: bytes = b""
    wav: bytes = b""


def is_sensitive(item: ReviewedItem) -> bool:
    """Return whether an item's content should stay hidden until the sponsor asks for it.

    That is so if it is flagged, as for hate speech or personal data, or if it was rejected, so that nothing has
    screened it.
    """
    return bool(item.flags) or item.state is ItemState.REJECTED


def remarks(item: ReviewedItem) -> list[str]:
    """Return what validators, listeners and the sponsor have said about an item, in short phrases."""
    check = item.check
    applies = {
        item.reason: item.reason != "",
        item.contradiction: item.contradiction != "",
        f"doubt {check.doubt or 0:.2f}": check.doubt is not None,
        check.fault.replace("_", " "): check.fault not in ("", ClipFault.NONE),
        f"anomaly {item.anomaly}": check.doubt is None and item.anomaly is not None,
        f"votes: {check.votes_for} for, {check.votes_against} against": check.votes_for + check.votes_against > 0,
        check.result.replace("_", " "): check.result is not CheckResult.UNCHECKED,
    }
    return [escape_invisible(remark) for remark in applies if applies[remark]]


def item_cells(item: ReviewedItem) -> list[Cell]:
    """Return the displayable parts of a reviewed item, and then the original of each corrected part."""
    originals = {f"{each.column} before the correction": each.original for each in item.check.corrections}
    return [*cells(item.row or {}), *cells(originals)]


def cells(row: Row) -> Iterator[Cell]:
    """Yield a displayable `Cell` for each column of a row, and for each message of a chat. Texts are not shortened."""
    for column, value in row.items():
        name = escape_invisible(column)
        match value:
            case bytes():
                width, height = images.decode(value).size
                yield Cell(name, f"(a picture of {width} x {height} pixels)", value)
            case list():
                for message in value:
                    yield Cell(escape_invisible(message["role"]), escape_invisible(message["content"]))
                    further = sorted(message.keys() - {"role", "content"})
                    yield from (
                        Cell(escape_invisible(field), escape_invisible(str(message[field]))) for field in further
                    )
            case np.ndarray() if value.dtype == np.int16:  # no other kind of column has this type
                yield Cell(name, f"(a recording of {len(value) / audio.SAMPLE_RATE:.1f} s)", wav=audio.encode(value))
            case np.ndarray():
                yield Cell(name, np.array2string(value.ravel(), threshold=_SHOWN_NUMBERS), _draw(value))
            case float():
                yield Cell(name, str(value).removesuffix(".0"))
            case None:
                yield Cell(name, "")
            case _:
                yield Cell(name, escape_invisible(str(value)))


def escape_invisible(text: str) -> str:
    """Spell out the characters that hide text, reverse its direction or control a terminal, as in "<U+202E>"."""
    return "".join(f"<U+{ord(each):04X}>" if _is_invisible(each) else each for each in text)


def _is_invisible(character: str) -> bool:
    return unicodedata.category(character) in _INVISIBLE_CATEGORIES and character not in _HARMLESS


def _draw(array: NDArray[Any]) -> bytes:
    """Return an array as a PNG with full contrast, or nothing unless it has the shape of a picture."""
    if array.ndim != 2 and array.shape[2:] != (3,):
        return b""
    values = np.nan_to_num(array).astype(np.float64)
    shades = (values - values.min()) / (np.ptp(values) or 1)
    return images.encode((255 * shades).astype(np.uint8))

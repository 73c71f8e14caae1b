"""Write an Arrow array of numbers, dates or timestamps as the texts that Python's `str` gives, but many at once."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from hydra_node.datasets.readers.batches.texts import Mask

_WITHOUT_EXPONENT = 1e-4, 1e9  # in both Python and Arrow
_FIRST_DAY, _LAST_DAY = np.datetime64("1000-01-01"), np.datetime64("9999-12-31")


def is_number(arrow_type: Any) -> bool:
    """Return whether an Arrow type is an integer, or a float of single or double precision."""
    return pa.types.is_integer(arrow_type) or arrow_type in (pa.float32(), pa.float64())


def is_supported(arrow_type: Any) -> bool:
    """Return whether `write` takes arrays of this type."""
    is_local_time = pa.types.is_timestamp(arrow_type) and arrow_type.tz is None
    return is_number(arrow_type) or is_local_time or arrow_type == pa.date32()


def write(array: Any, write_one: Callable[[Any], str], quote: str = "") -> Any:
    """Return an Arrow array with the text of each value.

    Args:
        array: The values, whose type `is_supported`.
        write_one: Returns the text of a null, or of a value that Arrow writes unlike Python, such as NaN or 1e-05.
        quote: The mark around any other date or timestamp.
    """
    if pa.types.is_integer(array.type):
        texts, is_usual = array.cast(pa.string()), array.is_valid().to_numpy(zero_copy_only=False)
    elif pa.types.is_floating(array.type):
        texts, is_usual = _write_floats(array.cast(pa.float64()))
    else:
        texts, is_usual = _write_moments(array)
        texts = pc.binary_join_element_wise(quote, texts, quote, "") if quote else texts
    if is_usual.all():
        return texts
    others = pa.array(map(write_one, array.filter(~is_usual).to_pylist()), pa.string())
    return pc.replace_with_mask(texts, pa.array(~is_usual), others)


def _write_floats(array: Any) -> tuple[Any, Mask]:
    sizes = np.abs(array.to_numpy(zero_copy_only=False))
    texts = array.cast(pa.string())
    if (is_whole := sizes == np.floor(sizes)).any():
        texts = pc.if_else(is_whole, pc.binary_join_element_wise(texts, ".0", ""), texts)
    low, high = _WITHOUT_EXPONENT
    return texts, (low <= sizes) & (sizes < high)


def _write_moments(array: Any) -> tuple[Any, Mask]:
    moments = array.to_numpy(zero_copy_only=False)
    days = moments.astype("datetime64[D]")
    is_usual = (days >= _FIRST_DAY) & (days <= _LAST_DAY)
    if array.type == pa.date32():
        return array.cast(pa.string()), is_usual
    moments = np.where(is_usual, moments, np.zeros_like(moments))  # the others may overflow
    microseconds = moments.astype("datetime64[us]")
    texts = pc.replace_substring(pa.array(microseconds).cast(pa.string()), ".000000", "")
    return texts, is_usual & (microseconds == moments)

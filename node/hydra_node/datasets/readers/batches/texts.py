"""Test and parse many strings at once. The results are NumPy arrays, with an element for each string."""

import re
from collections.abc import Collection
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from hydra_node.datasets import dates
from hydra_node.datasets.readers import values

Mask = NDArray[np.bool_]

# `values.parse` has nothing to normalize in texts of these two forms.
_PLAIN_NUMBER = r"^-?\d+([.,]\d+)?([eE][-+]?\d\d?)?$"
_PLAIN_WORD = r"^[!-~]([ -~]*[!-~])?$"
_MAY_BE_NUMBER = r"(?i)^[-+]?([-+.,\de ]+|inf|infinity)$"
_ISO_8601 = r"^[12]\d{3}-\d\d-\d\d([T ]\d\d:\d\d:\d\d(\.\d{1,9})?(Z|[-+]\d\d:\d\d)?)?$"
_ISO_CHARACTERS = len("2024-12-31T23:59:59")
_BLANK = r"^[\t-\r\x1c-\x20\x85\xa0\x{1680}\x{2000}-\x{200a}\x{2028}\x{2029}\x{202f}\x{205f}\x{3000}]*$"
_SINGLE_SPACED = r"^[!-~]+( [!-~]+)*$"


class ParsedTexts(NamedTuple):
    """What `values.parse` returns for each of some texts: its normalized form, and its number or else NaN."""

    names: TextArray
    numbers: NDArray[np.float64]


class TextArray:
    """An Arrow array of strings without nulls.

    Patterns are in the syntax of RE2, whose `\\d`, `\\w` and `\\s` know only ASCII, unlike those of Python.
    """

    def __init__(self, array: Any) -> None:
        self.array = array

    def __len__(self) -> int:
        return len(self.array)

    @cached_property
    def sizes(self) -> NDArray[np.int32]:
        """The length of each text in UTF-8 bytes."""
        return _to_numpy(pc.binary_length(self.array))

    @cached_property
    def lengths(self) -> NDArray[np.int32]:
        """The length of each text in characters."""
        return _to_numpy(pc.utf8_length(self.array))

    @property
    def is_ascii(self) -> Mask:
        """Whether each text has only ASCII characters."""
        return np.equal(self.sizes, self.lengths)

    def pick(self, among: Mask) -> list[str]:
        """Return the texts that a mask selects."""
        return list(self._filter(among).to_pylist()) if among.any() else []

    def may_contain(self, pattern: str) -> bool:
        """Return whether a pattern without anchors occurs in all texts joined, which is far quicker than `matches`."""
        data = self.array.buffers()[2]
        if not data:
            return False
        joined = pa.Array.from_buffers(pa.string(), 1, [None, pa.py_buffer(np.array([0, data.size], np.int32)), data])
        return bool(pc.match_substring_regex(joined, pattern)[0].as_py())

    def contains(self, part: str, among: Mask) -> Mask:
        """Return which of the texts that `among` selects contain `part`."""
        occurs = among.any() and self.may_contain(re.escape(part))
        return self._test(pc.match_substring, part, among) if occurs else np.zeros_like(among)

    def matches(self, pattern: str, among: Mask) -> Mask:
        """Return in which of the texts that `among` selects a regular expression occurs."""
        return self._test(pc.match_substring_regex, pattern, among)

    def is_blank(self, among: Mask) -> Mask:
        """Return which of the texts that `among` selects have nothing but what `str.strip` removes."""
        return self.matches(_BLANK, among)

    def is_in(self, known: Collection[str], among: Mask) -> Mask:
        """Return which of the texts that `among` selects are `known`."""
        is_short = self.lengths <= max(map(len, known))
        return self._test(pc.is_in, pa.array(known, pa.string()), among & is_short)

    def parse(self) -> ParsedTexts:
        """Apply `values.parse` to each text. A text that is too long for a name is only shortened, and is no number."""
        is_short = self.lengths <= values.MAX_NAME
        names = self.array if is_short.all() else pc.utf8_slice_codeunits(self.array, 0, values.MAX_NAME)
        numbers = np.full(len(self), np.nan)
        is_number = self.matches(_PLAIN_NUMBER, is_short)
        if is_number.any():
            written = self._filter(is_number)
            has_commas = self.contains(",", is_number).any()
            numbers[is_number] = pc.cast(pc.replace_substring(written, ",", ".") if has_commas else written, "float64")
        is_whole = self._test(pc.ends_with, ".0", is_number)
        if is_whole.any():
            names = pc.replace_with_mask(
                names, pa.array(is_whole), pc.utf8_slice_codeunits(self._filter(is_whole), 0, -2)
            )
        is_word = self.matches(_PLAIN_WORD, is_short & ~is_number)
        is_unusual = (is_short & ~is_number & ~is_word & (self.sizes > 0)) | self.matches(_MAY_BE_NUMBER, is_word)
        if is_unusual.any():
            other_names, other_numbers = zip(*map(values.parse, self.pick(is_unusual)), strict=True)
            names = pc.replace_with_mask(names, pa.array(is_unusual), pa.array(other_names, pa.string()))
            numbers[is_unusual] = np.array(other_numbers, np.float64)
        return ParsedTexts(self if names is self.array else TextArray(names), numbers)

    def iso_dates(self, among: Mask) -> tuple[Mask, NDArray[np.int64]]:
        """Return which of the texts that `among` selects are dates in ISO 8601, and the seconds of each such date.

        Programs write a different timestamp into each row, and `dates` takes tens of microseconds for one.
        """
        found = self.matches(_ISO_8601, among)
        if not found.any():
            return found, np.empty(0, np.int64)
        try:
            moments = pc.cast(pc.utf8_slice_codeunits(self._filter(found), 0, _ISO_CHARACTERS), pa.timestamp("s"))
        except pa.ArrowInvalid:  # some day does not exist, and `dates` will say which
            return np.zeros_like(found), np.empty(0, np.int64)
        return found, _to_numpy(moments.view(pa.int64()))

    def may_be_dates(self, among: Mask) -> Mask:
        """Return which of the texts that `among` selects may be a date, or a part of one, as `dates` reads them."""
        may_have_digit = self.matches(r"[\d[:^ascii:]]", among)
        is_odd = may_have_digit & ~self.matches(_SINGLE_SPACED, may_have_digit)
        return is_odd | self.matches(dates.ANY_LAYOUT, may_have_digit & ~is_odd)

    def _filter(self, among: Mask) -> Any:
        return self.array if among.all() else self.array.filter(among)

    def _test(self, function: Any, argument: Any, among: Mask) -> Mask:
        found = np.zeros(len(self), np.bool_)
        if among.any():
            found[among] = _to_numpy(function(self._filter(among), argument))
        return found


def _to_numpy(array: Any) -> NDArray[Any]:
    return np.asarray(array.to_numpy(zero_copy_only=False))

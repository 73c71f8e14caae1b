"""Collect statistics on all values of a column in bounded memory, from which its type is inferred."""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets import audio, images
from hydra_node.datasets.columns import Kind
from hydra_node.datasets.dates import DateTally
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import conversations, values
from hydra_node.datasets.readers.batches.cells import CellError, ColumnCells
from hydra_node.datasets.readers.batches.texts import Mask
from hydra_node.datasets.readers.pixel_scale import PixelRange
from hydra_node.datasets.readers.values import MAX_NAME, MISSING, is_list, list_length, to_image, to_text
from hydra_node.datasets.spelling import spelling_key

MAX_CATEGORIES = 1000
_FEW = 20
_MAX_FIELDS = 100
_PROSE_BYTES = 20
_CODE = r"^(0\d+|\d{17,})$"
_THOUSANDS = r"^[-+]?[1-9]\d{0,2}[,.]\d{3}$"
_MAX_MEASURED = 1e100  # conversion rejects larger numbers, with their location

Form = Literal[
    "word",  # any string that is not a number or a placeholder
    "phrase",  # a word with spaces, or in a script that may have none
    "placeholder",  # such as NA
    "number", "fraction", "comma", "comma or thousands", "point", "point or thousands",
    "code",  # digits that a float would change, such as 007
    "list", "list of several", "array", "nested", "messages", "written messages",
    "image", "color", "pages", "audio", "unread file",
]  # fmt: skip
"""A property of one raw cell of a user's file, such as being a number or an image.

A cell may have several. `ColumnProfile` counts them in order to infer the type of the cell's column.
"""


class Fault(NamedTuple):
    """The `reason` why a photo or a recording cannot be used, and a `remedy` to show to the user.

    The remedy is "" if nothing helps but to replace the file.
    """

    reason: str
    remedy: str


@dataclass
class ColumnProfile:
    """Statistics on the values of one column of a user's file, from which its type and its role are inferred.

    Attributes:
        max_names: `names` stops growing beyond this number of distinct values.
        keep_silent: Whether a silent recording counts as usable.
        counts: The number of values of each form, such as "number", "word" or "image".
        first: The location of the first value of each form.
        names: The distinct words and numbers. Of several spellings of a word, this has the most frequent.
        placeholders: The spellings of a missing value that occur, such as "NA".
        sizes: The number of images of each `(height, width)`.
        shape: The shape of the first array.
        faults: Why an image or a recording cannot be used, by the location of its row.
        longest_clip: The length of the longest recording, in samples.
        longest: The length of the longest text or conversation, in UTF-8 bytes.
        most_characters: The length of the longest text or conversation, in characters.
        total_bytes: The total length of the values that are words, in UTF-8 bytes.
        low: The smallest number, also within arrays.
        high: The largest number, also within arrays.
        mean: The mean of the numbers.
        squares: The sum of the numbers' squared deviations from `mean`.
        dates: The values that are dates.
        pixels: The brightness of the arrays.
        unread_fields: For each field of messages that is left out, the number of rows that have it.
    """

    max_names: int = MAX_CATEGORIES
    keep_silent: bool = False
    counts: Counter[Form] = field(default_factory=Counter)
    first: dict[Form, str] = field(default_factory=dict)
    names: set[str] = field(default_factory=set)
    placeholders: set[str] = field(default_factory=set)
    sizes: Counter[tuple[int, int]] = field(default_factory=Counter)
    shape: tuple[int, ...] = ()
    faults: dict[str, Fault] = field(default_factory=dict)
    longest_clip: int = 0
    longest: int = 0
    most_characters: int = 0
    total_bytes: int = 0
    low: float = math.inf
    high: float = -math.inf
    mean: float = 0.0
    squares: float = 0.0
    dates: DateTally = field(default_factory=DateTally)
    pixels: PixelRange = field(default_factory=PixelRange)
    unread_fields: Counter[str] = field(default_factory=Counter)
    _spellings: dict[str, str] = field(default_factory=dict)  # the word in `names` for each `spelling_key`
    _uses: dict[str, tuple[int, int]] = field(default_factory=dict)  # how often, and minus the latest row
    _rows: int = 0

    def add(self, cells: ColumnCells, where: Callable[[int], str]) -> None:
        """Update the statistics with the next cells of the column. `where` returns the location of one of their rows.

        How a table is divided into batches has no influence on the result.

        Raises:
            CellError: A cell is malformed.
        """
        for index, value in cells.each(cells.may_be_compound):
            row = int(cells.first_rows[index])
            try:
                self._add_compound(value, where(row), int(cells.counts[index]))
            except (ValueError, TypeError, RecursionError) as error:
                raise CellError(row, error) from error

        def count(form: Form, found: Mask) -> None:
            if found.any():
                first = self.first.get(form) or where(int(cells.first_rows[found.argmax()]))
                self._count(form, first, int(cells.counts[found].sum()))

        if cells.is_single.any():
            self._add_single_values(cells, count)
        self._rows += len(cells.codes)

    @property
    def kind(self) -> Kind:
        """The column type that fits the values best. A few words among numbers count as errors, not as categories."""
        for kind in ("audio", "image", "messages", "array"):
            if self.counts[kind] > self.counts["nested"]:
                return kind
        if self.counts["number"] and self.counts["word"] <= self._stray_words() and not self.counts["code"]:
            return "number"
        repeats = 0 < len(self.names) <= min(self.max_names, max(_FEW, self.scalars / 2))
        return "category" if repeats and self.most_characters <= MAX_NAME and not self.is_prose else "text"

    @property
    def may_be_categories(self) -> bool:
        """Whether the values so far are few and short names, and so further rows could still show them to be groups."""
        compound = sum(self.counts[form] for form in ("audio", "image", "messages", "array", "nested"))
        return compound <= self.scalars and len(self.names) <= self.max_names and self.most_characters <= MAX_NAME

    @property
    def has_groups(self) -> bool:
        """Whether the values are names or whole numbers that several rows share, and so divide rows into groups."""
        if self.kind == "number":
            return not self.counts["fraction"] and len(self.names) <= min(self.max_names, max(1, self.scalars / 2))
        return self.kind == "category" and not (self.has_dates or self.has_lists)

    @property
    def has_dates(self) -> bool:
        """Whether the values are dates. A few others among them are errors, which conversion reports."""
        dated = self.dates.days + self.dates.fragments
        return 2 * self.dates.days > self.scalars or 0 < dated == self.scalars

    @property
    def is_prose(self) -> bool:
        """Whether the column holds free text: its values are long, varied and mostly of several words."""
        words = self.counts["word"]
        varied = len(self.names) > min(words / 2, MAX_CATEGORIES) or self.most_characters > MAX_NAME
        return varied and 2 * self.counts["phrase"] > words and self.total_bytes >= _PROSE_BYTES * words

    @property
    def has_messages(self) -> bool:
        """Whether the values are conversations, which may be written as text."""
        return self.kind == "messages" or 2 * self.counts["written messages"] > self.scalars

    @property
    def has_lists(self) -> bool:
        """Whether most values are lists, which may be written as text."""
        return 2 * self.counts["list"] > self.scalars + self.counts["nested"] + self.counts["array"]

    @property
    def scalars(self) -> int:
        """The number of cells that hold a single string or number, other than a spelling of a missing value."""
        return self.counts["word"] + self.counts["number"]

    def usual_spelling(self, name: str) -> str:
        """Return the spelling that `names` has for a normalized cell, or the cell itself if `names` has none."""
        return self._spellings.get(spelling_key(name), name)

    def _stray_words(self) -> float:
        """Return how many words the column may have before its numbers look like names of categories."""
        if self.counts["fraction"]:
            return self.counts["number"]
        return self.counts["number"] / 10 if len(self.names) > _FEW else 0

    def _count(self, form: Form, where: str, times: int = 1) -> None:
        self.counts[form] += times
        self.first.setdefault(form, where)

    def _measure(self, conversation: str) -> None:
        self.longest = max(self.longest, len(conversation.encode(errors="replace")))
        self.most_characters = max(self.most_characters, len(conversation))

    def _add_single_values(self, cells: ColumnCells, count: Callable[[Form, Mask], None]) -> None:
        names = cells.parsed.names
        self.longest = max(self.longest, int(cells.texts.sizes.max()))
        self.most_characters = max(self.most_characters, int(cells.texts.lengths.max()))
        is_missing = names.is_in(MISSING, cells.is_word)
        self.placeholders.update(names.pick(is_missing))
        count("placeholder", is_missing & (names.sizes > 0))
        self._add_names(cells, cells.is_single & ~is_missing)
        self._add_numbers(cells, count)
        is_word = cells.is_word & ~is_missing
        if not is_word.any():
            return
        count("word", is_word)
        count("phrase", names.contains(" ", is_word) | (is_word & ~names.is_ascii))
        self.total_bytes += int(cells.counts[is_word] @ cells.texts.sizes[is_word])
        is_iso, seconds = names.iso_dates(is_word)
        self.dates.add_evident(seconds, cells.counts[is_iso])
        may_be_date = names.may_be_dates(is_word & ~is_iso)
        for name, times in zip(names.pick(may_be_date), cells.counts[may_be_date].tolist(), strict=True):
            self.dates.add(name, times)

    def _add_names(self, cells: ColumnCells, among: Mask) -> None:
        if len(self.names) > self.max_names:
            return
        uses = zip(cells.counts[among].tolist(), cells.last_rows[among].tolist(), strict=True)
        for name, is_word, (times, row) in zip(cells.parsed.names.pick(among), cells.is_word[among], uses, strict=True):
            if len(self.names) > self.max_names:
                break
            if is_word:
                self._add_spelling(name, times, self._rows + row)
            else:
                self.names.add(name)

    def _add_spelling(self, name: str, times: int, last_row: int) -> None:
        """Of equally frequent spellings, `names` keeps the one that has reached that frequency first."""
        key = spelling_key(name)
        usual = self._spellings.setdefault(key, name)
        if name in self._uses or len(self._uses) <= 2 * self.max_names:  # a word has endless spellings
            before, recency = self._uses.get(name, (0, 0))
            self._uses[name] = before + times, min(recency, -last_row)
        if name == usual or self._uses.get(name, (0, 0)) > self._uses.get(usual, (0, 0)):
            self.names.discard(usual)
            self._spellings[key] = name
            self.names.add(name)

    def _add_numbers(self, cells: ColumnCells, count: Callable[[Form, Mask], None]) -> None:
        names, numbers = cells.parsed
        is_number = ~np.isnan(numbers)
        if not is_number.any():
            return
        has_comma = names.contains(",", is_number)
        has_point = names.contains(".", is_number & ~has_comma)
        may_be_thousands = names.matches(_THOUSANDS, (has_comma | has_point) & (names.sizes <= len("-123,456")))
        count("comma", has_comma & ~may_be_thousands)
        count("comma or thousands", has_comma & may_be_thousands)
        count("point", has_point)
        count("point or thousands", has_point & may_be_thousands)
        count("code", names.matches(_CODE, is_number & ~has_comma & ~has_point))
        count("fraction", is_number & (np.isinf(numbers) | (numbers != np.floor(numbers))))
        self._add_moments(numbers[cells.codes[is_number[cells.codes]]])
        count("number", is_number)

    def _add_moments(self, numbers: NDArray[np.float64]) -> None:
        """Continue Welford's algorithm. It takes the numbers in turn, so that its bits are the same everywhere."""
        is_measured = np.abs(numbers) < _MAX_MEASURED
        counts = self.counts["number"] + 1.0 + np.flatnonzero(is_measured)
        numbers = numbers[is_measured]
        if not len(numbers):
            return
        self.low = min(self.low, float(numbers[numbers.argmin()]))
        self.high = max(self.high, float(numbers[numbers.argmax()]))
        mean, squares = self.mean, self.squares
        for number, count in zip(numbers.data, counts.data, strict=True):
            delta = number - mean
            mean += delta / count
            squares += delta * (number - mean)
        self.mean, self.squares = mean, squares

    def _add_compound(self, value: Any, where: str, times: int) -> None:
        if is_list(value):
            self._count("list", where, times)
            if list_length(value) > 1:
                self._count("list of several", where, times)
        if isinstance(value, values.UnreadFile) and value:
            self._count("unread file", where)
        if isinstance(value, str):
            value.encode()  # which says what is wrong with invalid Unicode
            if turns := conversations.find_messages(value):
                self._count("written messages", where, times)
                self._count_unread_fields(turns, times)
        elif isinstance(value, values.Recording):
            self._add_recording(value, where)
        elif isinstance(value, bytes) or (isinstance(value, dict) and isinstance(value.get("bytes"), bytes)):
            self._add_image(to_image(value), where)
        elif isinstance(value, list | dict | np.ndarray):
            self._add_nested(value, where)

    def _add_image(self, data: bytes, where: str) -> None:
        self._count("image", where)
        try:
            image = images.decode(data)
        except InvalidDataError as error:
            self.faults[where] = Fault(error.what, error.remedy)
            return
        self.sizes[image.height, image.width] += 1
        if not self.counts["color"] and len({band.tobytes() for band in image.split()}) > 1:
            self._count("color", where)
        if image.info["pages"] > 1:
            self._count("pages", where)

    def _add_recording(self, recording: values.Recording, where: str) -> None:
        self._count("audio", where)
        try:
            clip = recording.decode()
            if audio.is_silent(clip) and not self.keep_silent:
                raise InvalidDataError("the recording is silent")
            self.longest_clip = max(self.longest_clip, len(clip))
        except InvalidDataError as error:
            self.faults[where] = Fault(f"{recording.name[-MAX_NAME:]}: {error.what}".removeprefix(": "), error.remedy)

    def _count_unread_fields(self, turns: list[dict[str, Any]], times: int = 1) -> None:
        for name in dict.fromkeys(name for turn in turns for name in conversations.unread_fields(turn)):
            if name in self.unread_fields or len(self.unread_fields) < _MAX_FIELDS:
                self.unread_fields[name] += times

    def _add_nested(self, value: Any, where: str) -> None:
        if isinstance(value, dict):
            value = conversations.find_messages(value) or value
        if isinstance(value, list) and value and all(type(v) is dict and v.keys() & {"role", "from"} for v in value):
            self._count("messages", where)
            self._measure(to_text(value))
            self._count_unread_fields(value)
            return
        try:
            array = np.asarray(value)
        except ValueError:  # ragged
            array = np.empty(0)
        if array.dtype.kind not in "biuf" or not array.size:
            self._count("nested", where)
            if array.ndim == 2:  # a conversation may be written as pairs of texts
                self._measure(to_text(value))
            return
        self._count("array", where)
        self.shape = self.shape or array.shape
        self.pixels.add(array)
        self.low, self.high = min(self.low, float(array.min())), max(self.high, float(array.max()))
        if array.dtype.kind == "f":
            self._count("fraction", where)

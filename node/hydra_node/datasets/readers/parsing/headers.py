"""Find the header of a delimited file or a sheet: below any titles and comments, or nowhere.

People write titles above a table, and programs write comments. Taking such a line for the header is silent and costly:
a table of labeled texts becomes running text. Taking a row of data for the header loses that row. Two things tell the
lines apart: the shape of the rows below them, and the names that columns usually have or that the user has given.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain, pairwise
from typing import NamedTuple

from hydra_node.datasets import audio, unicode
from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions, column_names, column_roles, values
from hydra_node.datasets.readers.parsing.files import File

TEXT_HEADINGS = frozenset({"text", "sentence"})
"""The headings by which a table of a single column is recognized."""
_USUAL_NAMES = TEXT_HEADINGS.union(
    *column_roles.LABELS,
    column_roles.WHOLE_COLUMNS,
    ("id", "file_name", "filename", "file", "path", "audio", "image", "transcription", "transcript", "speaker"),
    ("client_id", "start", "end", "duration", "tweet", "review", "message", "comment", "premise", "hypothesis"),
)
_TOP_ROWS = 100
_COMPARED_ROWS = 20  # with which a row that may be the header is compared
MAX_TOP_ROWS = 1000
"""The most rows that `take_top` takes, with comments."""
_NEARBY_ROWS = 10  # the most lines of a title that is recognized only by the header below it
_NEARBY_SINGLE_ROWS = 3  # fewer for one column, since "text" may be an entry in a list of words


class Row(NamedTuple):
    """The cells of a row that is not blank, and the number of the line on which it starts."""

    number: int
    cells: Sequence[str]

    @property
    def filled(self) -> list[str]:
        """The cells that are not blank, without the spaces around them."""
        return [cell.strip() for cell in self.cells if cell.strip()]

    @property
    def is_comment(self) -> bool:
        """Whether the row starts with a number sign."""
        return self.cells[0].lstrip().startswith("#")


def take_top(rows: Iterator[Row]) -> list[Row]:
    """Take as many of a table's first `rows` as are needed to find its header."""
    top = []
    left = _TOP_ROWS
    for row in rows:
        top.append(row)
        left -= not row.is_comment
        if not left or len(top) == MAX_TOP_ROWS:
            break
    return top


def count_titles(top: Sequence[Row], options: ReadOptions) -> int:
    """Return how many of the `top` rows of a table are titles or comments above its header."""
    plain = [row for row in top if not row.is_comment]
    for index, row in enumerate(top):
        if not row.is_comment:
            plain = plain[1:]
        if not _is_title(row, top[index + 1 :], plain, options):
            return index
    return 0


def count_names(row: Row, below: Sequence[Row], options: ReadOptions) -> int:
    """Return how many cells of a row are usual names of columns, or names that the `options` give.

    A cell that recurs in its column is a value instead, such as the class "question".
    """
    given = _given_names(options)
    return sum(
        cell.strip() in given or (_is_usual_name(cell) and not _recurs(row, place, below))
        for place, cell in enumerate(row.cells)
    )


def name_columns(file: File, top: Sequence[Row], unit: str) -> tuple[list[str], Sequence[Row]]:
    """Return the names of a table's columns, of which some may be "", and those of its `top` rows that hold data.

    Args:
        file: The table's file, through which the titles that are left out are reported.
        top: The table's first rows, of which there is at least one.
        unit: What messages call a row of this file, such as "line".

    Raises:
        InvalidDataError: The table has no header, and its columns cannot be told by their cells.
    """
    titles = count_titles(top, file.context.options)
    first, *below = top[titles:]
    if titles:
        shown = abbreviate([row.filled[0] for row in top[:titles]], 3)
        file.context.report(f"{file.name}: left out the text above the header in {unit} {first.number}: {shown}")
    if not _is_data(first, below, file):
        return [cell.strip() for cell in first.cells], below
    names = _name_speech_columns(top[titles:], file)
    if not names:
        raise InvalidDataError(
            f"{file.name} has no header, since {unit} {first.number} looks like data ({abbreviate(first.filled, 4)})",
            remedy="add a first row that names the columns, such as file_name,text or text,label; "
            "if that is the header, name one of its columns with an option such as --label",
        )
    file.context.report(f"{file.name} has no header; reading its columns as {', '.join(names)}")
    return names, top[titles:]


def _is_title(row: Row, below: Sequence[Row], plain: Sequence[Row], options: ReadOptions) -> bool:
    """Judge a row by those `below` it, of which the `plain` ones are no comments."""
    used = _used_columns(plain)
    if plain and row.is_comment:
        return len(used) < 2 or _is_remark(row, below, plain, used, options)
    names = count_names(row, below, options)
    if not plain or names > 1 or (len(row.filled) > 1 and not _given_names(options).isdisjoint(row.filled)):
        return False
    nearby = [(each, plain[index + 1 :]) for index, each in enumerate(plain[:_NEARBY_ROWS])]
    if any(_has_only_words(each) and count_names(each, rest, options) > 1 for each, rest in nearby):
        return True
    if len(row.filled) == 1:
        return _is_caption(row, plain, used, options)
    # A title of several cells is a field such as "Exported:,Monday", heads groups of columns, or has a comma.
    if row.filled[0].endswith(":") or 2 * len(row.filled) <= len(used) or _ends_block(row, below, used):
        return any(_looks_like_header(each, rest, used, options) for each, rest in nearby)
    return _is_prose(row, plain[0]) and _has_only_words(plain[0]) and count_names(*nearby[0], options) > names


def _is_caption(row: Row, plain: Sequence[Row], used: Sequence[int], options: ReadOptions) -> bool:
    """Tell a title of a single cell from the heading of a single column."""
    if _is_text_heading(row, options):
        return False
    if len(used) < 2:
        is_apart = plain[0].number > row.number + 1 and " " in row.filled[0] and " " not in plain[0].filled[0]
        nearby = plain[:-1][:_NEARBY_SINGLE_ROWS]
        return (is_apart and len(plain) > 1) or any(_is_text_heading(each, options) for each in nearby)
    return used != [0, 1] or len(row.cells) != 2 or bool(row.cells[0].strip())  # pandas leaves its index unnamed


def _is_remark(row: Row, below: Sequence[Row], plain: Sequence[Row], used: Sequence[int], options: ReadOptions) -> bool:
    """Tell a comment from a header that starts with a number sign, such as "#,text" or "# of rooms,price"."""
    following, *rest = plain
    if not len(used) <= len(row.filled) <= len(following.cells):
        return True
    if count_names(row, below, options) > count_names(following, rest, options):
        return False
    return (
        below[0].is_comment
        or _looks_like_header(following, rest, used, options)
        or (_is_prose(row, following) and _has_only_words(following))
    )


def _is_prose(row: Row, following: Row) -> bool:
    """Return whether a row's delimiters are punctuation, since spaces follow them there and not in the next row."""
    return all(cell.startswith(" ") for cell in row.cells[1:] if cell) and not _starts_with_space(following)


def _starts_with_space(row: Row) -> bool:
    return any(cell.startswith(" ") for cell in row.cells[1:])


def _ends_block(row: Row, below: Sequence[Row], used: Sequence[int]) -> bool:
    """Return whether a row is narrower than the table, and a blank line sets it apart."""
    return len(row.filled) < len(used) and below[0].number > row.number + 1


def _looks_like_header(row: Row, below: Sequence[Row], used: Sequence[int], options: ReadOptions) -> bool:
    """Return whether a row has a word for each column, and either a known name or numbers below it."""
    if len(row.filled) < len(used) or not _has_only_words(row):
        return False
    return bool(count_names(row, below, options) or _number_columns(below))


def _is_data(row: Row, below: Sequence[Row], file: File) -> bool:
    """Return whether the row at which a table starts is like the rows below it, and so is no header."""
    suffix_of = file.context.suffix_of
    if len(row.filled) < 2 or not below:
        return False
    pairs = zip(row.cells, below[0].cells, strict=False)
    if any(suffix_of(cell) and suffix_of(other) and not _is_usual_name(cell) for cell, other in pairs):
        return _given_names(file.context.options).isdisjoint(row.filled)
    if count_names(row, below, file.context.options):
        return False
    # Numbers that rise are the names of columns, such as years or wavelengths.
    numbers = [_to_number(_cell(row, place)) for place in _number_columns(below)]
    known = [each for each in numbers if each is not None]
    if len(known) == len(numbers) > 1:
        return any(left >= right for left, right in pairwise(known))
    return any(cell.strip() and _recurs(row, place, below) for place, cell in enumerate(row.cells))


def _name_speech_columns(rows: Sequence[Row], file: File) -> list[str]:
    """Return names for a recording and its transcript, which LJSpeech's layout also has in normalized form, or []."""
    names_sound = [file.context.suffix_of(cell) in audio.SUFFIXES for cell in rows[0].cells]
    others = [place for place, is_sound in enumerate(names_sound) if not is_sound]
    texts = [_cell(row, place) for row in rows for place in others[:1]]
    are_names = len(set(texts)) < len(texts) and not any(" " in each for each in texts)  # of speakers or classes
    if are_names or set(others).intersection(_number_columns(rows)):
        return []
    match names_sound:
        case [True, False]:
            return ["file_name", "text"]
        case [False, True]:
            return ["text", "file_name"]
        case [True, False, False] if any(_letters(_cell(row, 1)) == _letters(_cell(row, 2)) for row in rows):
            return ["file_name", "text", "normalized_text"]
    return []


def _letters(text: str) -> str:
    return "".join(filter(str.isalnum, unicode.fold(text)))


def _given_names(options: ReadOptions) -> set[str]:
    lists = (options.text, options.prompt, options.parts)
    single = (options.label, options.image, options.completion, options.messages, *options.drop, *options.use)
    return {*single, *lists, *chain.from_iterable(each.split(",") for each in lists)} - {"", "none"}


def _is_usual_name(cell: str) -> bool:
    return column_names.normalize(cell) in _USUAL_NAMES


def _is_text_heading(row: Row, options: ReadOptions) -> bool:
    [name, *others] = row.filled
    return not others and (name.lower() in TEXT_HEADINGS or name in _given_names(options))


def _used_columns(rows: Sequence[Row]) -> list[int]:
    """Return the places of the columns that most of the later `rows` fill."""
    later = rows[len(rows) // 2 :][-_NEARBY_ROWS:]
    counts = Counter(place for row in later for place, cell in enumerate(row.cells) if cell.strip())
    return sorted(place for place, count in counts.items() if 2 * count > len(later))


def _number_columns(rows: Sequence[Row]) -> list[int]:
    places = range(len(rows[0].cells) if rows else 0)
    return [
        place for place in places if all(_to_number(_cell(row, place)) is not None for row in rows[:_COMPARED_ROWS])
    ]


def _recurs(row: Row, place: int, below: Sequence[Row]) -> bool:
    """Return whether a cell is also among its column's values, other than in a repeated header."""
    return any(_cell(each, place) == _cell(row, place) and each.cells != row.cells for each in below[:_COMPARED_ROWS])


def _has_only_words(row: Row) -> bool:
    return all(_to_number(cell) is None for cell in row.filled)


def _cell(row: Row, place: int) -> str:
    return row.cells[place].strip() if place < len(row.cells) else ""


def _to_number(cell: str) -> float | None:
    return values.parse(cell)[1] if len(cell) <= values.MAX_NAME else None


def require_unique(names: list[str]) -> None:
    """Raise ValueError if two columns have the same name."""
    repeated = [name for name, count in Counter(names).items() if count > 1]
    if repeated:
        raise ValueError(f"duplicate column {repeated[0]!r}")

"""The gate limits the lines of code, and leaves explanations free."""

from pathlib import Path

import pytest

from scripts import count_lines

PYTHON = '''\
"""A module.

Its second paragraph.
"""

LIMIT = 3  # counts once
"""An attribute's docstring."""
# A comment.
QUERY = """
    SELECT 1

    # is no comment
"""


def run() -> None: "A docstring that shares its line with code."
'''
JAVASCRIPT = """\
// A comment.
/**
 * A block.
 */
const pattern = "/* no comment";

/** @type {number} */ const size = 1;
const area = size
  * size; // counts once
/* one */ /* two */
"""


def test_python_counts_without_blank_lines_comments_and_docstrings() -> None:
    assert count_lines.count_python(PYTHON) == 6


def test_javascript_counts_without_blank_lines_and_comments() -> None:
    assert count_lines.count_javascript(JAVASCRIPT) == 4


@pytest.mark.parametrize(("ceiling", "status"), [(10, 0), (9, 1)])
def test_one_line_above_the_ceiling_fails(tmp_path: Path, ceiling: int, status: int) -> None:
    sources = {"node/a/b.py": PYTHON, "validator/c.js": JAVASCRIPT, "node/notes.md": "text", "tests/d.py": PYTHON}
    for name, source in sources.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(source, encoding="utf-8")
    assert count_lines.main(tmp_path, ceiling, []) == status

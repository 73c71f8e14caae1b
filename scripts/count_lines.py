"""Count the lines of code in `node/` and `validator/`, and fail if there are more than the ceiling allows.

    python -m scripts.count_lines [--packages]

A line of code is a line of Python or JavaScript that is not blank, not a comment and not part of a docstring.
Explanations are therefore free, while a new mechanism has to replace an old one.
"""

import argparse
import ast
import io
import sys
import tokenize
from collections import Counter
from pathlib import Path

CEILING = 78_190
"""The lines of code of release 0.6.0. Raising the ceiling takes a record like decision 0208."""
ROOT = Path(__file__).resolve().parents[1]
COUNTED_FOLDERS = ("node", "validator")
JAVASCRIPT_SUFFIXES = (".js", ".cjs", ".mjs")
_LAYOUT_TOKENS = (tokenize.COMMENT, tokenize.NL, tokenize.NEWLINE, tokenize.INDENT, tokenize.DEDENT, tokenize.ENDMARKER)


def count_python(source: str) -> int:
    """Return the lines of code in Python source. Any string that is a statement of its own counts as a docstring."""
    docstring_ends = {
        node.lineno: node.end_lineno or node.lineno
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)
    }
    docstring_lines = {number for first, last in docstring_ends.items() for number in range(first, last + 1)}
    code_lines: set[int] = set()
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        is_docstring = token.type == tokenize.STRING and token.start[0] in docstring_lines
        if token.type not in _LAYOUT_TOKENS and not is_docstring:
            code_lines.update(range(token.start[0], token.end[0] + 1))
    lines = source.split("\n")
    return sum(bool(lines[number - 1].strip()) for number in code_lines)


def count_javascript(source: str) -> int:
    """Return the lines of code in JavaScript source.

    Only a comment that starts its line is recognized. A comment that follows code shares a line that counts anyway, and
    looking for one would take a parser, since a string or a regular expression may contain the same characters.
    """
    count = 0
    is_in_comment = False
    for line in source.split("\n"):
        rest = line.strip()
        while is_in_comment or rest.startswith("/*"):
            _, terminator, rest = rest.partition("*/")
            rest = rest.strip()
            is_in_comment = not terminator
            if is_in_comment:
                break
        if rest and not rest.startswith("//"):
            count += 1
    return count


def count_packages(root: Path) -> Counter[str]:
    """Return the lines of code of each package in the checkout at `root`, such as `node/hydra_node/chain`."""
    counts: Counter[str] = Counter()
    for folder in COUNTED_FOLDERS:
        for file in (root / folder).rglob("*"):
            package = "/".join(file.parent.relative_to(root).parts[:3])
            if file.suffix == ".py":
                counts[package] += count_python(file.read_text(encoding="utf-8"))
            elif file.suffix in JAVASCRIPT_SUFFIXES:
                counts[package] += count_javascript(file.read_text(encoding="utf-8"))
    return counts


def main(root: Path = ROOT, ceiling: int = CEILING, arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--packages", action="store_true", help="also print the count of each package")
    lists_packages = parser.parse_args(arguments).packages
    counts = count_packages(root)
    if lists_packages:
        for package, count in counts.most_common():
            print(f"{count:7,}  {package}")
    total = counts.total()
    print(f"{total:,} lines of code; the ceiling is {ceiling:,}")
    if total > ceiling:
        print(f"That is {total - ceiling:,} too many. Delete a mechanism, an option or a command; do not pack lines.")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())

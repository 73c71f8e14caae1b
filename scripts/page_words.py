"""Collect the English texts of the gateway's page into words.json, which translators fill in.

They are the texts of index.html, the first arguments of `t` in the scripts, a campaign's default title and
consent, and the gateway's answers to a visitor.
"""

import ast
import json
import re
from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path

from hydra_node.datasets.readers.personal_data import PersonalData
from hydra_node.gateway.translation import WORDS_FILE
from hydra_node.protocol.campaigns import wording

STATIC = WORDS_FILE.parent
PACKAGE = STATIC.parents[1]
SCRIPTS = sorted(
    (path for path in STATIC.rglob("*.js") if path.parent.name != "vendor"),
    key=lambda path: (path.parent.name != "data", path.as_posix()),  # what a contributor reads comes first
)
CALL = re.compile(r'\bt\(\s*("[^"\n]*"(?:\s*\+\s*"[^"\n]*")*)')
_WITH_REFUSALS = (
    "gateway/data/*.py",
    "gateway/people/relayer.py",
    "gateway/people/listening.py",
    "gateway/people/writing.py",
    "collection/parts.py",
    "collection/review/votes.py",
    "campaigns/contributing/admission.py",
)
"""Modules whose errors reach a visitor."""
_WITH_SENTENCES = ("gateway/*/*.py", "gateway/server.py", "web/server.py")
"""Modules whose whole sentences reach a visitor. Messages for the operator are in lowercase."""


class _DocumentTexts(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.texts: list[str] = []

    def handle_starttag(self, _tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.texts += [value for name, value in attrs if name == "aria-label" and value]

    def handle_data(self, data: str) -> None:
        if data.strip():
            self.texts.append(data.strip())


def page_texts() -> list[str]:
    """Return the texts of the document and its scripts."""
    document = _DocumentTexts()
    html = (STATIC / "index.html").read_text(encoding="utf-8")
    document.feed(re.sub(r"<noscript>.*</noscript>", "", html))  # it takes a script to translate
    arguments = [each for path in SCRIPTS for each in CALL.findall(path.read_text(encoding="utf-8"))]
    return document.texts + ["".join(re.findall(r'"([^"]*)"', each)) for each in arguments]


def gateway_texts() -> Iterator[str]:
    """Yield the clauses of the gateway's messages."""
    yield from map(str, PersonalData)
    for node in _nodes(_WITH_REFUSALS):
        if isinstance(node, ast.Raise) and isinstance(node.exc, ast.Call):
            named = [(None, each) for each in node.exc.args] + [(each.arg, each.value) for each in node.exc.keywords]
            for name, argument in named:
                if text := _template(argument):
                    yield from (f"expected {text}" if name == "expected" else text).split("; ")
    nodes = _nodes(_WITH_SENTENCES)
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if node not in docstrings and re.fullmatch(r"[A-Z][a-z]+ .*\.", _template(node)):
            yield _template(node)


def _nodes(patterns: tuple[str, ...]) -> list[ast.AST]:
    paths = [path for pattern in patterns for path in sorted(PACKAGE.glob(pattern), key=Path.as_posix)]
    return [node for path in paths for node in ast.walk(ast.parse(path.read_bytes()))]


def _template(node: ast.AST) -> str:
    """Return a string literal with a {placeholder} for each formatted value, or "" for any other node."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(map(_template, parts))
        case ast.FormattedValue(value=value):
            name = re.findall(r"[A-Za-z]\w*", ast.unparse(value))[-1]
            return f"{{{name.lower()}}}"
    return ""


def english_texts() -> list[str]:
    """Return every text once."""
    return list(dict.fromkeys([*page_texts(), *wording.TRANSLATABLE, *gateway_texts()]))


if __name__ == "__main__":
    template = {"language": "en", "direction": "ltr", "words": dict.fromkeys(english_texts(), "")}
    WORDS_FILE.write_text(json.dumps(template, ensure_ascii=False, indent=2) + "\n", encoding="utf-8")

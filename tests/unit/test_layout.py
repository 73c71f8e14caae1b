"""A reader can tell what each module is for, and finds one word for one thing."""

import ast
import re
from collections import Counter

from tests.support.paths import ROOT

NODE = ROOT / "node" / "hydra_node"
MODULES = [*NODE.glob("**/*.py"), *ROOT.glob("validator/hydra_validator/**/*.py")]
# These classes take their names from elsewhere: Solidity, the tags on the wire, and an instruction set.
OWN_NAMESPACES = ("chain/bindings", "chain/enums.py", "allreduce/core/messages.py", "compute/exact/fused")
# Write unbond, license, offense, canceled and neighbor. Only asyncio's own names keep the other spelling.
RETIRED_WORDS = re.compile(r"thaw|licenc|offenc|cancelled(?!\(|error)|neighbour")


def test_every_module_and_package_says_what_it_is_for() -> None:
    assert [path for path in MODULES if not ast.get_docstring(ast.parse(path.read_bytes()))] == []


def test_public_classes_have_distinct_names() -> None:
    counts = Counter[str]()
    for path in MODULES:
        if not any(path.is_relative_to(NODE / namespace) for namespace in OWN_NAMESPACES):
            counts.update(re.findall(r"^class ([A-Z]\w*)", path.read_text(encoding="utf-8"), re.MULTILINE))
    assert [name for name, count in counts.items() if count > 1] == []


def test_retired_words_stay_out() -> None:
    pages = [*NODE.glob("*/static/*.js"), *NODE.glob("*/static/*.html")]
    paths = [*MODULES, *pages, *ROOT.glob("contracts/**/*.sol"), *ROOT.glob("docs/**/*.md"), ROOT / "README.md"]
    found = {path: RETIRED_WORDS.findall(path.read_text(encoding="utf-8").lower()) for path in paths}
    assert {path: words for path, words in found.items() if words} == {}

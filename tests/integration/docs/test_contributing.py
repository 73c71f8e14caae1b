"""The examples of CONTRIBUTING.md, each run as it stands there."""

import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.slow

PAGE = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
EXAMPLES = dict(re.findall(r"### ([^\n]+)\n(?:(?!###).)*?```python\n(.*?)```", PAGE, re.DOTALL))


def test_there_is_an_example_of_each_kind_and_none_is_long() -> None:
    assert len(EXAMPLES) == 3
    assert all(example.count("\n") < 50 for example in EXAMPLES.values())


@pytest.mark.parametrize("title", EXAMPLES)
def test_an_example_works_as_written(title: str) -> None:
    command = [sys.executable, "-c", EXAMPLES[title]]  # imports from the root, like a file that is saved there
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr

"""The commands of a guide, so that the rehearsal runs what a reader would type."""

import re
import shlex
from collections.abc import Mapping

from tests.support.paths import ROOT


def command(guide: str, beginning: str, placeholders: Mapping[str, str]) -> str:
    """Return the first command in docs/how-to/`guide` that has this `beginning`, with its placeholders filled in."""
    page = (ROOT / "docs" / "how-to" / guide).read_text(encoding="utf-8")
    blocks = re.findall(r"```bash\n(.*?)```", page, re.DOTALL)
    lines = "".join(blocks).replace("\\\n", "").splitlines()
    matches = [line for line in lines if line.startswith(beginning)]
    assert matches, f"{guide} has no command that begins with {beginning!r}"
    words = shlex.split(matches[0], comments=True)
    for placeholder, value in placeholders.items():
        words = [word.replace(placeholder, value) for word in words]
    return shlex.join(words)

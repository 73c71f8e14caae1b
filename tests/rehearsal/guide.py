"""The commands of the testnet guide, so that the rehearsal runs what a reader would type."""

import re
import shlex
from collections.abc import Mapping
from string import Template

from tests.support.paths import ROOT

GUIDE = ROOT / "docs" / "how-to" / "testnet.md"


def command(start: str, variables: Mapping[str, str]) -> list[str]:
    """Return the words of the guide's only command that begins with `start`, with its shell variables filled in."""
    blocks = re.findall(r"```bash\n(.*?)```", GUIDE.read_text(encoding="utf-8"), re.DOTALL)
    lines = "".join(blocks).replace("\\\n", "").splitlines()
    matches = [line for line in lines if line.startswith(start)]
    assert len(matches) == 1, f"the guide has {len(matches)} commands that begin with {start!r}"
    return [Template(word).substitute(variables) for word in shlex.split(matches[0], comments=True)]

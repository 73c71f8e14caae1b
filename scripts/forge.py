"""Run Forge offline, with the compiler and isolated home directory created by scripts/brownie_home.py.

python scripts/forge.py test
"""

import os
import sys
from pathlib import Path
from typing import NoReturn

ROOT = Path(__file__).resolve().parent.parent
HOME = ROOT / ".home"


def main() -> NoReturn:
    found = list((ROOT / "node_modules" / "@foundry-rs").glob("forge-*/bin/forge*"))
    if not found:
        raise SystemExit("forge is not installed; run: make install")
    compiler = HOME / ".solcx" / "solc-v0.8.28"
    environment = {**os.environ, "HOME": str(HOME), "FOUNDRY_DISABLE_NIGHTLY_WARNING": "1"}
    command = [str(found[0]), *sys.argv[1:], "--use", str(compiler)]
    os.chdir(ROOT)
    # Replace this process, so that signals reach Forge directly.
    os.execve(command[0], command, environment)


if __name__ == "__main__":
    main()

"""Run Slither on the contracts. Exit with status 1 on any finding that is neither in `EXCLUDED` nor suppressed inline.

    python scripts/slither.py

OpenZeppelin's contracts are excluded. Slither compiles with Forge into a separate build directory.
"""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
HOME = ROOT / ".home"
BUILD = ROOT / "build" / "slither"
EXCLUDED = {
    "timestamp": "public windows last an hour or more, far beyond what a block producer can shift",
    "calls-loop": "loops are bounded and call only the protocol's contracts; Gas.t.sol measures the longest",
    "reentrancy-no-eth,reentrancy-benign,reentrancy-events": (
        "callees are fixed at deployment, the token has no hooks, and ERC-1271 signers are called statically"
    ),
    "incorrect-equality": "equality is tested on enums and unset fields, never on a token balance",
    "unused-return": "callees revert on failure; unchecked-transfer still covers the token",
}


def main() -> int:
    forge = next((ROOT / "node_modules" / "@foundry-rs").glob("forge-*/bin"), None)
    if forge is None:
        raise SystemExit("forge is not installed; run: make install")
    environment = {
        **os.environ,
        "HOME": str(HOME),
        "PATH": f"{forge}{os.pathsep}{os.environ['PATH']}",
        "FOUNDRY_SOLC": str(HOME / ".solcx" / "solc-v0.8.28"),
        "FOUNDRY_OUT": str(BUILD / "out"),
        "FOUNDRY_CACHE_PATH": str(BUILD / "cache"),
        "FOUNDRY_DYNAMIC_TEST_LINKING": "false",
        "FOUNDRY_DISABLE_NIGHTLY_WARNING": "1",
    }
    command = [str(ROOT / ".venv-slither" / "bin" / "slither"), ".", "--compile-force-framework", "foundry"]
    command += ["--foundry-out-directory", str((BUILD / "out").relative_to(ROOT)), "--fail-low"]
    command += ["--filter-paths", "node_modules|tests"]
    command += ["--exclude-informational", "--exclude-optimization", "--exclude", ",".join(EXCLUDED)]
    return subprocess.run(command, env=environment, cwd=ROOT, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())

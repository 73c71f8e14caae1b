"""Create an isolated home directory for brownie: `.home` inside the checkout.

Brownie reads its compiler and network settings from $HOME, and by default downloads solc and uses fixed ports. This
script instead creates the following from the installed npm packages:

- `.solcx/solc-v0.8.28`, a solc-compatible wrapper around the npm compiler;
- `bin/ganache-cli` and `bin/anvil`, which start Ganache and Anvil;
- `.brownie/network-config.yaml` with the networks `hydra-test` and `hydra-anvil`, on which brownie starts one of these
  on a free port, and `hydra`, the chain at --url.

    python scripts/brownie_home.py [--home DIR] [--node PATH] [--url URL --chain-id ID]
    HOME=$PWD/.home PATH=$PWD/.home/bin:$PATH .venv-contracts/bin/brownie test tests/contracts --network hydra-test
"""

import argparse
import json
import shlex
import shutil
import socket
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
SOLC_VERSION = "0.8.28"

SOLC = """\
"use strict";
const fs = require("node:fs");
const path = require("node:path");
const root = {root};
const solc = require(path.join(root, "node_modules", "solc"));
if (process.argv.includes("--version")) {{
  process.stdout.write(`solc, the solidity compiler commandline interface\\nVersion: ${{solc.version()}}\\n`);
}} else {{
  const read = (name) => {{
    try {{
      return {{ contents: fs.readFileSync(path.resolve(root, name), "utf8") }};
    }} catch (error) {{
      return {{ error: error.message }};
    }}
  }};
  process.stdout.write(solc.compile(fs.readFileSync(0, "utf8"), {{ import: read }}));
}}
"""

NETWORKS = """\
live:
  - name: Hydra
    networks:
      - name: the chain passed to scripts/brownie_home.py with --url
        id: hydra
        host: {url}
        chainid: {chain_id}
development:
  - name: Ganache on a free port
    id: hydra-test
    cmd: {ganache}
    host: http://127.0.0.1
    timeout: 120
    cmd_settings:
      port: {port}
      gas_limit: 30000000
      accounts: 30
      evm_version: merge
      mnemonic: hydra contract tests
      default_balance: 100000
  - name: Anvil on a free port
    id: hydra-anvil
    cmd: anvil
    host: http://127.0.0.1
    timeout: 120
    cmd_settings: {anvil}
"""

CHAIN = {
    "chain_id": 1337,
    "accounts": 30,
    "default_balance": 100000,
    "mnemonic": "test test test test test test test test test test test junk",
    "gas_limit": 30000000,
}


def executable(path: Path, text: str) -> None:
    """Write an executable script."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def find_node() -> str:
    """Return the Node.js binary on PATH."""
    found = shutil.which("node")
    if found is None:
        sys.exit("Node.js is not installed; install version 26 from https://nodejs.org")
    return found


def free_port() -> int:
    """Return a free loopback port, without reserving it."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def solc_launcher(node: str, compiler: Path) -> str:
    """Return a shell script that runs the compiler, but answers `--version` itself.

    Brownie asks for the version once for each contract, and loading the compiler takes a second every time.
    """
    command = [node, str(compiler)]
    version = subprocess.check_output([*command, "--version"], text=True)
    return (
        "#!/bin/sh\n"
        f'if [ "$1" = --version ]; then printf %s {shlex.quote(version)}; exit; fi\n'
        f'exec {shlex.join(command)} "$@"\n'
    )


def make_home(home: Path, node: str, url: str, chain_id: int) -> None:
    """Write everything below `home`; existing files are replaced."""
    drop_stale_build()
    for name in ("node_modules/solc", "node_modules/ganache", "node_modules/@openzeppelin/contracts"):
        if not (ROOT / name).is_dir():
            sys.exit(f"{name} is missing; run `npm ci --ignore-scripts`")
    home.mkdir(parents=True, exist_ok=True)
    compiler = home / "solc.js"
    compiler.write_text(SOLC.format(root=json.dumps(str(ROOT))))
    executable(home / ".solcx" / f"solc-v{SOLC_VERSION}", solc_launcher(node, compiler))
    run = f"#!/bin/sh\nexec {shlex.quote(node)} "
    ganache = ROOT / "node_modules" / "ganache" / "dist" / "node" / "cli.js"
    launcher = home / "bin" / "ganache-cli"
    executable(launcher, f'{run}{shlex.quote(str(ganache))} "$@"\n')
    anvil = next((ROOT / "node_modules" / "@foundry-rs").glob("anvil-*/bin/anvil*"), None)
    if anvil is not None:
        executable(home / "bin" / "anvil", f'#!/bin/sh\nexec {shlex.quote(str(anvil))} --steps-tracing "$@"\n')
    networks = home / ".brownie" / "network-config.yaml"
    networks.parent.mkdir(exist_ok=True)
    # Brownie splits the command at spaces. A relative path works even if the checkout's own path contains some.
    command = launcher.relative_to(ROOT) if launcher.is_relative_to(ROOT) else launcher
    anvil_settings = json.dumps({**CHAIN, "port": free_port()})
    text = NETWORKS.format(url=url, chain_id=chain_id, port=free_port(), ganache=command, anvil=anvil_settings)
    networks.write_text(text)
    for name in ("build/brownie", "build/interfaces", "build/reports"):  # brownie makes no parents
        (ROOT / name).mkdir(parents=True, exist_ok=True)


def drop_stale_build() -> None:
    """Delete brownie's build if it refers to a source that no longer exists, on which brownie would crash."""
    build = ROOT / "build" / "brownie"
    for artifact in build.glob("contracts/*.json"):
        if not (ROOT / json.loads(artifact.read_text(encoding="utf-8"))["sourcePath"]).exists():
            shutil.rmtree(build)
            return


def main() -> None:
    parser = argparse.ArgumentParser(description="Create an isolated home directory for brownie.")
    parser.add_argument("--home", type=Path, default=ROOT / ".home", help="output directory (default: .home)")
    parser.add_argument("--node", default=None, help="Node.js binary (default: the one on PATH)")
    parser.add_argument("--url", default=None, help="RPC URL of the `hydra` network")
    parser.add_argument("--chain-id", type=int, default=1337, help="chain ID of the `hydra` network")
    options = parser.parse_args()
    url = options.url or "http://127.0.0.1:8545"
    make_home(options.home.resolve(), options.node or find_node(), url, options.chain_id)
    if options.url is not None:
        # Brownie caches deployments by chain ID and fails to start if a reset chain no longer has them. Hydra tracks
        # deployments in its own file.
        shutil.rmtree(ROOT / "build" / "brownie" / "deployments", ignore_errors=True)


if __name__ == "__main__":
    main()

"""Importing web3.py neither computes pairings nor lets nested input overflow the C stack."""

import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

PARSE_NESTED = """
import contextlib, json
with contextlib.suppress(RecursionError):
    json.loads("[" * 200_000)
"""


def run(*lines: str) -> None:
    subprocess.run([sys.executable, "-c", "\n".join(lines)], check=True)


def test_every_module_preloads_before_it_imports_web3_or_eth_account() -> None:
    for path in [*(ROOT / "node").rglob("*.py"), *(ROOT / "validator").rglob("*.py")]:
        source = path.read_text(encoding="utf-8")
        if first := re.search(r"^(from|import) (web3|eth_account)\b", source, re.MULTILINE):
            assert "import hydra_node.chain.preload" in source[: first.start()], path


def test_pairings_are_not_computed_and_the_recursion_limit_is_kept() -> None:
    run(
        "import sys; sys.setrecursionlimit(1234)",
        "import hydra_node.chain.preload",
        "assert not [name for name in sys.modules if name.startswith('py_ecc') and 'bls' in name]",
        "assert sys.getrecursionlimit() == 1234",
        PARSE_NESTED,
    )


@pytest.mark.slow
def test_nested_input_is_survived_if_web3_was_imported_first() -> None:
    run("import web3, hydra_node.chain.rpc.web3_adapter", PARSE_NESTED)


@pytest.mark.slow
def test_bls_keystores_still_work() -> None:
    run(
        "import hydra_node.chain.preload",
        "from eth_keyfile import keyfile",
        "stored = keyfile.create_keyfile_json((7).to_bytes(32), b'password', version=4, iterations=2)",
        "from py_ecc import bls, bls12_381",
        "assert stored['pubkey'] == bls.G2ProofOfPossession.SkToPk(7).hex()",
        "assert keyfile.curve_order == bls12_381.curve_order",
        PARSE_NESTED,
    )


def test_reading_a_chain_imports_neither_web3_nor_eth_account() -> None:
    run(
        "import sys, hydra_node.chain.contracts.client",
        "from hydra_node.chain.rpc.client import Rpc",
        "rpc = Rpc('http://127.0.0.1:1')",
        "assert not {'web3', 'eth_account'} & sys.modules.keys()",
        "assert rpc.w3.eth and 'web3' in sys.modules",
    )


SWITCH_THREADS = """
import sys
from collections.abc import Mapping
asked = []
def ask(frame, event, function):  # as another thread may, between the class's creation and that of its cache
    if event == "c_call" and function.__name__ == "_abc_init" and frame.f_locals["name"] == "MapScalar":
        asked.append(isinstance(b"", Mapping))
sys.setprofile(ask)
"""


@pytest.mark.parametrize("imports", ["hydra_node.chain.abc_caches, pyarrow", "pyarrow, hydra_node.chain.abc_caches"])
def test_bytes_do_not_stay_a_mapping_after_pyarrow_is_imported(imports: str) -> None:
    run(SWITCH_THREADS, f"import {imports}", "assert asked and not isinstance(b'', Mapping)")

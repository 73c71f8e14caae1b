"""Import eth-account with fast signatures, and without two harmful side effects.

Import this module before `eth_account` or `web3`.

Both effects come from py_ecc, which eth-account imports through eth-keyfile for BLS keystores that Hydra never reads:

- It computes pairing tables, which would add about a second to the start of every process.
- It raises the recursion limit to 100,000. A peer's deeply nested message would then be followed that far, instead of
  raising RecursionError at once.
"""

import contextlib
import importlib
import sys
from types import SimpleNamespace
from typing import Any

import hydra_node.chain.abc_caches  # noqa: F401  protects web3.py from the import of pyarrow

_BLS_CURVE_ORDER = 0x73EDA753299D7D483339D80809A1D80553BDA402FFFE5BFEFFFFFFFF00000001
_PY_ECC_RECURSION_LIMIT = 100_000
_DEFAULT_RECURSION_LIMIT = 1000


class _LazyBls:
    """Forwards to py_ecc's BLS signatures, so that they still work for a program that also uses Hydra."""

    def __getattr__(self, name: str) -> Any:
        return getattr(importlib.import_module("py_ecc.bls").G2ProofOfPossession, name)


def _import_keyfile_without_pairings() -> None:
    """Import eth-keyfile with placeholders for the two slow modules. Later imports get the real ones."""
    placeholders: dict[str, Any] = {
        "py_ecc.bls": SimpleNamespace(G2ProofOfPossession=_LazyBls()),
        "py_ecc.bls12_381": SimpleNamespace(curve_order=_BLS_CURVE_ORDER),
    }
    sys.modules.update(placeholders)
    try:
        with contextlib.suppress(ImportError):  # a release that needs other names is then imported the slow way
            importlib.import_module("eth_keyfile")
    finally:
        for name in placeholders:
            del sys.modules[name]


def _import_eth_account() -> None:
    limit = sys.getrecursionlimit()
    if "py_ecc" not in sys.modules:
        _import_keyfile_without_pairings()
    elif limit == _PY_ECC_RECURSION_LIMIT:  # the program has imported web3 before Hydra
        limit = _DEFAULT_RECURSION_LIMIT
    importlib.import_module("eth_account")
    if "eth" not in sys.modules:  # py-evm needs a high limit for nested calls of contracts
        sys.setrecursionlimit(limit)


def _choose_signatures() -> None:
    # Not through the variable ECC_BACKEND_CLASS, which programs that have no Hydra would inherit.
    backends: Any = importlib.import_module("eth_keys.backends")
    backends.get_default_backend_class = lambda: "hydra_node.chain.secp256k1.Backend"


_choose_signatures()
_import_eth_account()

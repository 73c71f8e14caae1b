"""The base roles import no library of an extra, and whatever lacks one says how to install it."""

import subprocess
import sys
from pathlib import Path

import pytest

from hydra_node import Client, Config
from hydra_node.compute.exact import devices
from hydra_node.devnet.network import Devnet
from hydra_node.errors import HydraError
from hydra_node.system import extras
from hydra_validator import api

BLOCKED = sorted({"scipy", "pandas", *(module for modules in extras.MODULES.values() for module in modules)})
# Python refuses to import a module whose entry is None, with the error that it raises for a missing one.
WITHOUT_EXTRAS = f"""
import importlib, pkgutil, sys
sys.modules.update(dict.fromkeys({BLOCKED}))
import hydra_node
from hydra_node.errors import HydraError

for package in sys.argv[1:]:
    for module in pkgutil.walk_packages(importlib.import_module(package).__path__, package + "."):
        if module.name != "hydra_node.runner.ray_workers":  # only --ray imports it
            importlib.import_module(module.name)
import hydra_node.jobs.verify, hydra_node.jobs.follow
import hydra_validator.cli, hydra_validator.audit.judge  # a trainer may have to appeal
try:
    hydra_node.seeded
except HydraError as error:
    print(error)
"""
BASE_PACKAGES = (
    "client",
    "cli.commands",
    "trainer",
    "campaigns.contributing",
    "daemon",
    "dashboard",
    "gateway",
    "runner",
    "session",
    "protocol.jobs",
    "protocol.campaigns",
    "compute.engine",
    "compute.exact.fused",
    "datasets",
)


def test_the_base_roles_import_without_any_extra() -> None:
    command = [sys.executable, "-c", WITHOUT_EXTRAS, *(f"hydra_node.{name}" for name in BASE_PACKAGES)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert result.stdout.endswith('pip install ".[sponsor]"\n')


def test_a_devnet_names_what_it_lacks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "sklearn", None)
    with pytest.raises(HydraError, match=r'sklearn.*pip install "\.\[validator\]".*--bare'):
        Devnet(tmp_path).up()
    assert Devnet(tmp_path).status() is None


def test_a_folder_with_the_name_of_a_library_does_not_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "only_a_folder").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(extras.MODULES, extras.Extra.SPONSOR, ("only_a_folder",))
    with pytest.raises(HydraError, match="only_a_folder"):
        extras.require("sponsor")


@pytest.mark.parametrize("name", ["mistyped", "torch.removed"])
def test_other_failed_imports_keep_their_traceback(name: str) -> None:
    with pytest.raises(ModuleNotFoundError), extras.explain_missing_imports():
        raise ModuleNotFoundError(name=name)


def test_a_validator_stops_before_it_touches_the_chain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "sklearn", None)
    with pytest.raises(HydraError, match=r"\[validator\]"):
        api.run(Client(Config(home=tmp_path)), stake="400")


def test_a_gpu_needs_pyopencl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pyopencl", None)
    with pytest.raises(HydraError, match=r"\[gpu\]"):
        devices.require("opencl:0")


@pytest.mark.parametrize(
    ("marker", "installer"), [("uv-receipt.toml", "uv tool install"), ("pipx_metadata.json", "pipx install")]
)
def test_the_advice_repeats_how_hydra_was_installed(marker, installer, tmp_path, monkeypatch) -> None:
    (tmp_path / marker).touch()
    record = tmp_path / "hydra_node-1.dist-info"
    record.mkdir()
    origin = '{"url": "https://example.org/hydra?token=secret", "vcs_info": {"vcs": "git", "requested_revision": "v1"}}'
    (record / "direct_url.json").write_text(origin)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr(extras, "installed", lambda extra: extra == "audio")
    advice = extras.how_to_install("sponsor")
    assert advice.startswith(f"run: {installer}")
    assert extras.uninstall_command() == f"{installer.removesuffix('install')}uninstall hydra-node"
    assert (f"--python 3.{sys.version_info.minor} " in advice) == installer.startswith("uv")
    assert advice.endswith('"hydra-node[audio,sponsor] @ git+https://example.org/hydra@v1"')

"""The entry point of `make rehearsal`. Each machine's files and logs stay in build/rehearsal/NETWORK-seed-N."""

import os
import shutil

import pytest

from hydra_node.system.filesystem import private_directory
from tests.rehearsal import hosted, public
from tests.rehearsal.machines import INSTALLATIONS
from tests.support.browser import require_browser
from tests.support.seeds import SEED

NETWORKS = {"hosted": hosted.rehearsal, "public": public.rehearsal}

pytestmark = [pytest.mark.stress, pytest.mark.timeout(0)]


async def test_friends_run_a_network() -> None:
    network = os.environ.get("HYDRA_NETWORK", "hosted")
    minutes = float(os.environ.get("HYDRA_MINUTES", "60"))
    folder = INSTALLATIONS / f"{network}-seed-{SEED}"
    shutil.rmtree(folder, ignore_errors=True)
    with NETWORKS[network](private_directory(folder), require_browser()) as rehearsal:
        await rehearsal.run(minutes)

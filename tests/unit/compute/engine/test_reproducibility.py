"""A whole job ends in the same state on any instruction set, number of threads and implementation of the kernels."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.training import replayed_job
from tests.support.training.programs import digits_program, write_folder

WITHOUT_VECTOR_EXTENSIONS = {
    "NUMBA_CPU_NAME": "generic",
    "NPY_DISABLE_CPU_FEATURES": "X86_V4 X86_V3 AVX512F AVX2 FMA3",
}


def test_optimizers_schedules_clipping_and_codecs_give_the_known_bits() -> None:
    """The digest is committed, so every machine that runs this test is compared with every other."""
    assert replayed_job.updates_digest() == "9f54d7de930974402f03fda2cebcf7c602c4624bb5d51c9cc288eeda09d5a748"


@pytest.mark.slow
def test_every_configuration_ends_in_one_state(tmp_path: Path) -> None:
    program = digits_program(hidden=(48, 32), dropout=0.1)
    write_folder(program, tmp_path)
    (tmp_path / replayed_job.SPEC_FILE).write_bytes(program.spec.canonical_bytes())
    command = [sys.executable, "-W", "ignore", "-m", replayed_job.__name__, str(tmp_path)]
    generic = subprocess.run(
        command, env=os.environ | WITHOUT_VECTOR_EXTENSIONS, capture_output=True, text=True, check=True
    )
    assert generic.stdout.split() == [replayed_job.updates_digest(), replayed_job.job_digest(program)]
    assert replayed_job.job_digest(program, threads=3) in generic.stdout
    assert replayed_job.job_digest(program, device="reference") in generic.stdout

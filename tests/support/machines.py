"""Worker processes whose kernels are limited to an instruction set, which stand in for other machines."""

import multiprocessing
import os
from concurrent.futures import Executor, ProcessPoolExecutor
from unittest import mock

LIMITS = ("ATEN_CPU_CAPABILITY", "ONEDNN_MAX_CPU_ISA", "MKL_ENABLE_INSTRUCTIONS", "OPENBLAS_CORETYPE")
INSTRUCTION_SETS = {"sse4": ("default", "SSE41", "SSE4_2", "Nehalem"), "avx2": ("avx2", "AVX2", "AVX2", "Haswell")}
NUMBA_TARGETS = {"sse4": {"NUMBA_CPU_NAME": "generic"}, "avx2": {}}


def start_machine(instruction_set: str) -> Executor:
    """Start one process that is limited to a key of INSTRUCTION_SETS."""
    limits = dict(zip(LIMITS, INSTRUCTION_SETS[instruction_set], strict=True))
    with mock.patch.dict(os.environ, limits | NUMBA_TARGETS[instruction_set]):
        pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
        pool.submit(os.getpid).result()
    return pool

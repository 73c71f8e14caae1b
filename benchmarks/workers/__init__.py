"""The programs that benchmarks run in other processes."""

from pathlib import Path

WORKERS = Path(__file__).resolve().parent
"""Third-party contenders are launched by path, because their interpreters cannot import this package."""

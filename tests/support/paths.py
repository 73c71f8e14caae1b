"""Locations that tests read from."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SHARED_DATA = ROOT.parent / "shared" / "data"
"""Real datasets, which are not part of the repository; tests that need them skip when they are missing."""

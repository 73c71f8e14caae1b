"""How a trainer tells its operator what it is doing."""

from collections.abc import Callable
from typing import Any

Reporter = Callable[[str, str, dict[str, Any]], None]
"""Receives an event's name, a message that may be empty, and fields for JSON output."""

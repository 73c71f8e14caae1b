"""Read a trainer's `Limits` from its arguments and the settings, which may change while it runs."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from hydra_node.session import config
from hydra_node.session.limits import Limits, Priority
from hydra_node.system import priority
from hydra_node.system.options import options_of


@dataclass(frozen=True)
class LimitSource:
    """Where a trainer's limits come from: its `arguments` unless None, the settings of `home`, and the `defaults`."""

    home: Path
    arguments: Mapping[str, Any] = field(default_factory=dict)
    defaults: Limits = field(default_factory=Limits)

    def read(self) -> Limits:
        """Return the limits that hold now. Raises InvalidConfigError."""
        texts = config.current(self.home)
        settings = {name: config.parse_setting(name, texts[name]) for name in options_of(Limits) if texts.get(name)}
        arguments = {name: value for name, value in self.arguments.items() if value is not None}
        return replace(self.defaults, **(settings | arguments))


def apply_priority(home: Path) -> None:
    """Give this process the priority that the settings of `home` ask for. It should do nothing but train."""
    if LimitSource(home).read().priority is Priority.LOW:
        priority.lower()

"""How a user wants a language model's answers to a test set to be written, scored and saved."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta

from hydra_node.errors import InvalidOptionError
from hydra_node.system.options import COMMON, Options

MetricChoice = Literal["auto", "chrf", "exact", "number", "none"]


@dataclass(frozen=True, kw_only=True)
class AnswerOptions(Options):
    """How the answers that a language model writes for a test set are scored and saved."""

    answers: Annotated[Path | None, COMMON] = None
    """File to create with each answer of a language model: .csv or .jsonl."""
    metric: MetricChoice = "auto"
    """How to score those answers. Default: by the references."""
    max_tokens: Annotated[int | None, Meta(ge=1)] = None
    """The most tokens in an answer. Default: half as many again as the longest reference has."""

    def _validate(self) -> None:
        if self.answers and Path(self.answers).suffix.lower() not in (".csv", ".jsonl"):
            raise InvalidOptionError(f"cannot write --answers to {self.answers}", expected="a .csv or .jsonl file")
        if self.metric == "none" and (self.answers or self.max_tokens):
            raise InvalidOptionError("with --metric none, no answers are written", remedy="remove one of the options")

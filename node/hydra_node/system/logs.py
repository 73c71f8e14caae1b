"""Structured logging with job, round and step context: text on a terminal, JSON Lines otherwise."""

import itertools
import json
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import lru_cache
from types import MappingProxyType
from typing import TextIO

Value = int | str | None
_CONTEXT: ContextVar[Mapping[str, Value | Callable[[], Value]]] = ContextVar("context", default=MappingProxyType({}))
MAX_REFUSALS_PER_HOUR = 10
"""The hourly limit on log messages that another party can provoke, so that nobody can flood the log.

It applies separately to the warnings of each `log_refusal` template, and to each logger's tracebacks of each type of
exception.
"""
_MAX_REFUSAL_TEXT = 500


def bind_context(**fields: Value | Callable[[], Value]) -> None:
    """Add `fields` to later log records of this task and the tasks it starts. Callables are evaluated per record."""
    _CONTEXT.set({**_CONTEXT.get(), **fields})


def log_refusal(log: logging.Logger, template: str, *arguments: object) -> None:
    """Log a warning that another party's input was refused, at a limited rate, so that nobody can flood the log.

    The same text is a warning once an hour. Senders can vary the text at will, so only `MAX_REFUSALS_PER_HOUR` texts of
    one `template` are warnings. All others are logged at the debug level.
    """
    text = (template % arguments)[:_MAX_REFUSAL_TEXT]
    named = _named_refusals(template, hour=int(time.monotonic() // 3600))
    is_new = text not in named and len(named) < MAX_REFUSALS_PER_HOUR
    if is_new:
        named.add(text)
    log.log(logging.WARNING if is_new else logging.DEBUG, "%s", text)


@lru_cache(maxsize=256)
def _named_refusals(template: str, hour: int) -> set[str]:
    """Return the one mutable set of the texts that were logged for a template in an hour."""
    return set()


def _is_within_limit(record: logging.LogRecord) -> bool:
    """Return whether to write a record. Libraries log a traceback for each odd request, which anybody can repeat."""
    if not record.exc_info or record.levelno < logging.WARNING:
        return True
    # Not by the line that logs: for a failed task, that is wherever the garbage collector happens to run.
    counter = _traceback_counter(record.name, str(record.exc_info[0]), int(time.monotonic() // 3600))
    return next(counter) < MAX_REFUSALS_PER_HOUR


@lru_cache(maxsize=256)
def _traceback_counter(logger: str, kind: str, hour: int) -> Iterator[int]:
    """Return the one counter of the tracebacks of a `kind` of exception that a logger has had in an hour."""
    return itertools.count()


def configure(level: str, stream: TextIO) -> None:
    """Send Hydra's log to `stream`, from `level` (such as "info") up, unless logging is already configured.

    A terminal gets text, and any other stream JSON Lines. At most `MAX_REFUSALS_PER_HOUR` tracebacks of one type of
    exception are written for each logger in an hour.
    """
    if logging.getLogger().handlers:
        return
    handler = logging.StreamHandler(stream)
    handler.addFilter(_is_within_limit)
    handler.setFormatter(_TextFormatter() if stream.isatty() else _JsonFormatter())
    logging.basicConfig(level=logging.WARNING, handlers=[handler])
    # Third-party loggers stay at WARNING: their lower levels are noise to Hydra's users.
    for package in ("hydra_node", "hydra_validator"):
        logging.getLogger(package).setLevel(level.upper())


def _context() -> dict[str, Value]:
    fields = {name: value() if callable(value) else value for name, value in _CONTEXT.get().items()}
    return {name: value for name, value in fields.items() if value is not None}


class _TextFormatter(logging.Formatter):
    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(message)s%(context)s", "%H:%M:%S")

    def format(self, record: logging.LogRecord) -> str:
        context = ", ".join(f"{name} {value}" for name, value in _context().items())
        record.context = f" ({context})" if context else ""
        return super().format(record)


class _JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        line = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "source": record.name,
            **_context(),
            "message": record.getMessage(),
        }
        if record.exc_info:
            line["trace"] = self.formatException(record.exc_info)
        return json.dumps(line, ensure_ascii=False)

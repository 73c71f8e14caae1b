"""Log records carry job, round and step context."""

import asyncio
import io
import json
import logging
from collections.abc import Iterator

import pytest

from hydra_node.system.logs import MAX_REFUSALS_PER_HOUR, bind_context, configure, log_refusal

log = logging.getLogger("hydra_node.somewhere")


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)


def configure_fresh(level: str, stream: io.StringIO) -> None:
    """Configure logging as in a process with no existing handlers."""
    logging.getLogger().handlers[:] = []
    configure(level, stream)


async def work(job: int) -> None:
    step = 0
    bind_context(job=job, step=lambda: step, round=None)
    for _ in range(2):
        step += 1
        await asyncio.sleep(0)
        log.warning('a peer said "%s"', "né")


async def two_jobs_at_once() -> None:
    await asyncio.gather(work(1), work(2))
    log.warning("both are done")


def test_json_format() -> None:
    stream = io.StringIO()
    configure_fresh("info", stream)
    asyncio.run(two_jobs_at_once())
    log.debug("too much")
    lines = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert [(line.get("job"), line.get("step")) for line in lines] == [(1, 1), (2, 1), (1, 2), (2, 2), (None, None)]
    assert lines[0] | {"time": ""} == {
        "time": "",
        "level": "warning",
        "source": "hydra_node.somewhere",
        "job": 1,
        "step": 1,
        "message": 'a peer said "né"',
    }


def test_text_format() -> None:
    stream = Terminal()
    configure_fresh("warning", stream)
    log.info("too much")
    asyncio.run(work(7))
    assert stream.getvalue().splitlines()[0].endswith(' WARNING a peer said "né" (job 7, step 1)')


def test_traceback_stays_in_one_json_line() -> None:
    stream = io.StringIO()
    configure_fresh("warning", stream)
    try:
        raise ValueError("of 3")
    except ValueError:
        log.exception("no sum")
    (line,) = stream.getvalue().splitlines()
    assert json.loads(line)["trace"].endswith("ValueError: of 3")


def test_a_flood_of_failures_does_not_fill_the_log_or_hide_another_failure() -> None:
    stream = io.StringIO()
    configure_fresh("warning", stream)
    for number in range(100):  # as for HTTP requests with a host name that the library cannot decode
        logging.getLogger("library").error("request %d", number, exc_info=UnicodeError(number))
    assert len(stream.getvalue().splitlines()) == MAX_REFUSALS_PER_HOUR

    logging.getLogger("library").error("another failure", exc_info=KeyError())
    assert "another failure" in stream.getvalue()


def test_a_flood_of_refusals_is_not_a_flood_of_warnings(caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(100):
        log_refusal(log, "refused a sample from %s", "eve")
    assert caplog.messages == ["refused a sample from eve"]

    for number in range(100):
        log_refusal(log, "refused a sample from %s", f"sybil {number}")
    assert len(caplog.messages) == MAX_REFUSALS_PER_HOUR

    log_refusal(log, "refused another kind of sample: %s", "x" * 100_000)
    assert caplog.messages[-1].startswith("refused another kind") and len(caplog.messages[-1]) < 1000

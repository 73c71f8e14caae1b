from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.validator.recorded_job import RecordedJob, recorded_job


@pytest.fixture
def job(tmp_path: Path) -> Iterator[RecordedJob]:
    with recorded_job(tmp_path) as made:
        yield made

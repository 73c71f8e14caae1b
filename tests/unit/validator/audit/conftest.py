import functools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from hydra_node.ipfs.sandbox_pipe import BlockService
from hydra_node.system.sandbox.confinement import SandboxGrant
from hydra_validator.audit import job_resources
from tests.support.validator.recorded_job import RecordedJob, recorded_job

_current: dict[str, SandboxGrant] = {}


def _serve_current(query: bytes) -> bytes:
    serve = _current["grant"].serve
    assert serve is not None
    return serve(query)


@pytest.fixture
def shared_children(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Give all tests' jobs equal grants, so that they share their children, which take seconds to start."""

    def shared(*fields: Any) -> SandboxGrant:
        grant = _current["grant"] = SandboxGrant(*fields)
        return grant._replace(folder=tmp_path_factory.getbasetemp(), serve=_serve_current)

    blocks = functools.cache(BlockService)  # one for all `JobResources` of a test
    monkeypatch.setattr(job_resources, "BlockService", blocks)
    monkeypatch.setattr(job_resources, "SandboxGrant", shared)


@pytest.fixture
def job(tmp_path: Path, shared_children: None) -> Iterator[RecordedJob]:
    with recorded_job(tmp_path) as made:
        yield made

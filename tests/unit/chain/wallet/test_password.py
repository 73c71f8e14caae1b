import os
from pathlib import Path
from unittest.mock import MagicMock, patch

import pytest

from hydra_node.chain.wallet.password import Password, read_password
from hydra_node.errors import HydraError


def read(file=None, *, environment, ask=None, confirm=False) -> Password:
    """Read a password with these variables, on a terminal at which `ask` answers."""
    with (
        patch.dict(os.environ, environment, clear=True),
        patch("hydra_node.chain.wallet.password._withheld_variables", {}),
        patch("sys.stdin", ask and MagicMock()),
        patch("getpass.getpass", ask),
    ):
        return read_password(file, confirm=confirm)


def test_a_file_wins_over_the_environment(tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text("from the file\n")
    assert read(file, environment={"HYDRA_PASSWORD": "other"}) == "from the file"
    assert read(environment={"HYDRA_PASSWORD_FILE": str(file), "HYDRA_PASSWORD": "other"}) == "from the file"


def test_only_the_trailing_newline_is_stripped(tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_bytes(b" two words \r\n")
    assert read(file, environment={}) == " two words "


def test_the_environment_wins_over_the_prompt() -> None:
    def ask(prompt: str) -> str:
        raise AssertionError(f"asked {prompt}")

    assert read(environment={"HYDRA_PASSWORD": "variable"}, ask=ask) == "variable"


def test_new_password_is_confirmed() -> None:
    answers = iter(["one", "one", "one", "two"])
    assert read(environment={}, ask=lambda prompt: next(answers), confirm=True) == "one"
    with pytest.raises(HydraError, match="do not match"):
        read(environment={}, ask=lambda prompt: next(answers), confirm=True)


def test_missing_password_error_has_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", None)
    with pytest.raises(HydraError, match="HYDRA_PASSWORD_FILE"):
        read(environment={})


@pytest.mark.parametrize("content", [b"", b"\n", b"\xff\xfe", b"x" * 5000])
def test_invalid_password_file_is_reported(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "password"
    file.write_bytes(content)
    with pytest.raises(HydraError, match="password"):
        read(file, environment={})
    with pytest.raises(HydraError, match="cannot be read"):
        read(tmp_path / "nowhere", environment={})


def test_password_is_hidden_from_repr() -> None:
    assert "hunter2" not in repr(Password("hunter2"))
    assert "hunter2" not in repr({"password": Password("hunter2")})
    assert Password("hunter2").encode() == b"hunter2"

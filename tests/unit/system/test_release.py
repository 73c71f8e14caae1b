"""A mismatch names both releases, and who must upgrade."""

import pytest

from hydra_node.system import release


@pytest.fixture(autouse=True)
def _this_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(release, "current", lambda: "0.9.2")


@pytest.mark.parametrize(
    ("theirs", "words"),
    [
        ("0.10.0", "needs Hydra 0.10, but this is Hydra 0.9.2; upgrade this computer"),
        ("0.5.1", "needs Hydra 0.5, but this is Hydra 0.9.2; the host must upgrade"),
        ("", "needs an earlier release of Hydra, but this is Hydra 0.9.2; the host must upgrade"),
        ("0.9.0", "another build of Hydra 0.9"),
    ],
)
def test_a_mismatch_says_who_must_upgrade(theirs: str, words: str) -> None:
    assert words in str(release.mismatch_error("this network", theirs, owner="the host"))


def test_only_the_first_two_numbers_must_agree() -> None:
    assert release.is_compatible("0.9.11rc1")
    assert not any(map(release.is_compatible, ["0.90.2", "1.9.2", "0", ""]))


def test_a_stranger_cannot_put_words_into_the_message() -> None:
    assert "evil" not in str(release.mismatch_error("a peer", "1.0 from https://evil.example"))

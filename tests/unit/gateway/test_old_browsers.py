"""The page for phones uses no syntax, API or style that iOS 14 or Chrome 80 lacks."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.systems import needs_dev_tools

pytestmark = [
    pytest.mark.skipif(shutil.which("node") is None, reason="there is no Node on this machine"),
    needs_dev_tools,
]
TOO_NEW = {
    "await.js": "await fetch('/');",
    "private_field.js": "export class A { #a = 1; }",
    "private_method.js": "export class A { #a() {} }",
    "static_field.js": "export class A { static a = 1; }",
    "assignment.js": "self.a ??= 1;",
    "lookbehind.js": "self.a = /(?<=a)b/;",
    "at.js": "self.a = [1].at(-1);",
    "replace.js": "self.a = self.b.replaceAll('a', 'b');",
    "clone.js": "structuredClone(1);",
    "timeout.js": "AbortSignal.timeout(1);",
    "locks.js": "navigator.locks.request('a');",
    "uuid.js": "crypto.randomUUID();",
    "worklet.js": "new AudioWorkletNode();",
    "context.js": "new OfflineAudioContext(1, 1, 16000);",
    "has.css": "[hidden], a:has(b) { display: none; }",
    "is.css": "@media (prefers-color-scheme: dark) { :is(a, b) { color: red; } }",
    "inset.css": "a { inset: 0; }",
    "gap.css": "a { display: flex; gap: 1rem; }",
}
OLD_ENOUGH = {
    "old.js": "export class A { a = self.b?.c ?? 1_000n; timeout = [1].flat(); }",
    "old.css": "a { display: grid; gap: 1rem; } @supports selector(:has(*)) { a:has(b) { inset: 0; } }",
}


def check(*folder: Path) -> subprocess.CompletedProcess[str]:
    command = ["node", ROOT / "scripts" / "old_browsers.js", *folder]
    return subprocess.run(command, capture_output=True, text=True, timeout=110, check=False)


def test_the_page_and_its_libraries_use_nothing_newer() -> None:
    result = check()
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


def test_the_check_finds_each_kind_of_novelty(tmp_path: Path) -> None:
    for name, source in (TOO_NEW | OLD_ENOUGH).items():
        (tmp_path / name).write_text(source)
    result = check(tmp_path)
    assert {line.partition(":")[0] for line in result.stdout.splitlines()} == set(TOO_NEW)
    assert result.returncode == 1

"""Run the code of a model card as its reader would: in the exported folder, and without Hydra."""

import contextlib
import json
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any


def card_code(folder: Path) -> list[str]:
    """Return the Python blocks of an exported model's card."""
    return re.findall(r"```python\n(.*?)```", (folder / "README.md").read_text(encoding="utf-8"), re.DOTALL)


def card_predict(folder: Path) -> Any:
    """Return the function `predict` of an mlp's or cnn's card, defined in this process."""
    names: dict[str, Any] = {}
    code = card_code(folder)[0]
    with contextlib.chdir(folder):
        exec(code, names)
    return names["predict"]


def predictions(folder: Path, rows: Any) -> list[Any]:
    """Return the labels or numbers that an mlp's or cnn's card predicts."""
    return card_predict(folder)(rows).iloc[:, 0].tolist()


def run_script(folder: Path, *arguments: str) -> str:
    """Run an export's predict.py from the folder above, and return what it prints."""
    command = [sys.executable, folder / "predict.py", *arguments]
    return subprocess.check_output(command, cwd=folder.parent, text=True).strip()


def run_card_code(folder: Path, then: str, inputs: Any = None, *, without: Sequence[str] = ()) -> Any:
    """Run a card's first Python block in a new process that cannot import Hydra, and return the `result` of `then`.

    Args:
        folder: The exported model.
        then: Code that follows the card's. It can read `inputs`, and assigns `result`. Both travel as JSON.
        inputs: The rows to predict, for example.
        without: Further top-level modules that cannot be imported, such as "torch".
    """
    blocked = ["hydra_node", "hydra_validator", *without]
    script = [
        f"import sys; sys.modules.update(dict.fromkeys({blocked!r}))",
        card_code(folder)[0],
        "import json; inputs = json.load(sys.stdin)",
        then,
        "print(); print(json.dumps(result))",
    ]
    command = [sys.executable, "-X", "utf8", "-c", "\n".join(script)]
    done = subprocess.run(
        command, cwd=folder, input=json.dumps(inputs), capture_output=True, encoding="utf-8", check=False
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])

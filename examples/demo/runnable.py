"""Turn the code on an exported model's card into a script, which runs the model without Hydra."""

import os
import sys
from pathlib import Path

from hydra_node.system import terminal

SCRIPT = "predict.py"

_SCRIPT = '''\
"""Run this model: python predict.py {example}

All but the first and last lines is the code of README.md.
"""
import os, sys

if len(sys.argv) < 2:
    sys.exit(__doc__.splitlines()[0])
caller = os.getcwd()
os.chdir(os.path.dirname(os.path.abspath(__file__)))

{code}
os.chdir(caller)
{call}
'''
_EACH_FILE = "for path in sys.argv[1:]:\n    print(predict(path))"
_AS_CSV = 'print(predict({}).to_csv(index=False), end="")'
# For each form of `predict`: a piece of the card by which it is known, an example of its input, and how to call it.
_FORMS = (
    ("def predict(rows)", "ROWS.csv", _AS_CSV.format("sys.argv[1]")),
    ("a list of arrays", "ARRAYS.npy", "print(*predict(np.load(sys.argv[1])).iloc[:, 0])"),
    ("a list of images", "PHOTO", _AS_CSV.format("sys.argv[1:]")),
    ("av.open(path)", "RECORDING", _EACH_FILE),
    ("Image.open(path)", "PHOTO", _EACH_FILE),
    ("def predict(words)", "TEXT", 'print(*predict(" ".join(sys.argv[1:]).split()))'),
    ("def predict(", "TEXT", "print(predict(*sys.argv[1:]))"),
)


def add_script(model: Path, sample: Path | None = None) -> str:
    """Write predict.py into the folder of a model that this machine has exported.

    Returns:
        The command that runs it, on the file `sample` or else on a placeholder such as TEXT.
    """
    card = (model / "README.md").read_text(encoding="utf-8")
    code = card.split("\n```python\n")[1].split("```")[0]
    example, call = next((example, call) for mark, example, call in _FORMS if mark in code)
    script = model / SCRIPT
    script.write_text(_SCRIPT.format(example=example, code=code, call=call), encoding="utf-8")
    python = Path(sys.executable)  # noqa: TID251  a script does not import from the current directory
    return terminal.shell_command([_shorten(python), _shorten(script), _shorten(sample) if sample else example])


def _shorten(path: Path) -> str:
    return os.path.relpath(path) if path.is_relative_to(Path.cwd()) else str(path)

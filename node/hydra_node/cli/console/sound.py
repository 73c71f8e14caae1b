"""Play a recording with what the operating system provides."""

import shutil
import subprocess
import sys

from hydra_node.errors import HydraError
from hydra_node.system import filesystem

_PLAYERS = ("afplay", "pw-play", "paplay", "aplay")  # of macOS, PipeWire, PulseAudio and ALSA


def play(wav: bytes, *, remedy: str) -> None:
    """Play a WAV file to its end. Raises HydraError, with the `remedy`, if this machine cannot."""
    if sys.platform == "win32":
        import winsound

        try:
            winsound.PlaySound(wav, winsound.SND_MEMORY)
        except RuntimeError as error:
            raise HydraError(f"cannot play sound: {error}", remedy=remedy) from error
        return
    problem = f"none of {', '.join(_PLAYERS)} is installed"
    with filesystem.scratch_folder("hydra-") as folder:
        file = folder / "recording.wav"
        file.write_bytes(wav)
        for player in filter(None, map(shutil.which, _PLAYERS)):
            done = subprocess.run([player, file], capture_output=True, check=False)  # noqa: S603
            if done.returncode == 0:
                return
            problem = f"{player} failed: {done.stderr.decode(errors='replace').strip()}"
    raise HydraError(f"cannot play sound: {problem}", remedy=remedy)

"""Test and time this machine's graphics cards, and tell their owner whether each is used, or why not.

`hydra-node doctor` and `hydra-node volunteer status` show the results. Cards are tested in a sandbox, as a job's are.
That also frees a card's memory afterwards, which a process that has once used the card would keep until it ends.
"""

import functools
import shutil
import subprocess
from functools import partial
from typing import NamedTuple

from hydra_node.errors import HydraError, printable
from hydra_node.system import extras
from hydra_node.system.sandbox import device_names
from hydra_node.system.sandbox.confinement import DeviceAccess, SandboxGrant
from hydra_node.system.sandbox.device_names import AUTO
from hydra_node.system.sandbox.process import CallLimits, Sandbox, call_once

_LIMITS = CallLimits(seconds=1800, memory=6 * 10**9)  # a driver compiles all of the tests
_LISTING_SECONDS = 10


class CardReport(NamedTuple):
    """The result of testing one graphics card.

    Attributes:
        name: What selects the card, such as "cuda:0".
        description: The model, the driver and the memory.
        fault: Why Hydra cannot use the card, with the remedy, or "" if the card has passed its tests.
        uuid: The ID under which NVIDIA's tools list the card, or "" if that is not known.
        speed: The card's multiply-adds per second.
        cpu_speed: The same for one thread of the CPU.
        is_wrong: Whether the `fault` is that the card has computed a wrong bit.
        is_unfit: Whether the `fault` is that the card lacks something, such as tensor cores.
        memory_bytes: The size of the card's memory.
    """

    name: str
    description: str
    fault: str = ""
    uuid: str = ""
    speed: float = 0.0
    cpu_speed: float = 0.0
    is_wrong: bool = False
    is_unfit: bool = False
    memory_bytes: int = 0

    @property
    def may_recover(self) -> bool:
        """Whether the card has a `fault` that may pass, such as a full memory. Each job then tries the card anew."""
        return bool(self.fault) and not (self.is_wrong or self.is_unfit)

    def describe(self, objection: str = "") -> str:
        """Return one line with the card's model, verdict and speed. `objection` is a reason not to use a good card."""
        if self.fault:
            return f"{self.description} will not be used: {self.fault}"
        speed = f"{format_speed(self.speed)}, {self.speed / self.cpu_speed:,.1f} times as fast as a thread of the CPU"
        line = f"{self.description} passes the self-test; {speed}"
        return f"{line}; it is not used, because {objection}" if objection else line


def format_speed(multiply_adds: float) -> str:
    """Return a speed in multiply-adds per second as text."""
    return f"{multiply_adds / 1e9:,.1f} billion multiply-adds/s"


def exclusion(card: str, device: str) -> str:
    """Return why the setting `device` leaves out a card such as "cuda:0", with the remedy, or "" if it does not."""
    if card in device_names.split(device) or (device == AUTO and card.startswith("cuda:")):
        return ""
    wanted = AUTO if card.startswith("cuda:") else card
    return f"the setting device is {device}; to use the card, run: hydra-node config set device {wanted}"


def busy_reason(share: float) -> str:
    """Return the words for a card of whose speed other programs use over a `share`."""
    return f"other programs are using over {share:.0%} of the graphics card (the setting busy_limit)"


@functools.cache
def nvidia_models() -> str:
    """Return the models of this machine's NVIDIA cards, or "" if it lacks their driver. This needs no extra."""
    if not device_names.has_nvidia_driver():
        return ""
    models = []
    if program := shutil.which("nvidia-smi"):  # which comes with the driver
        command = [program, "--query-gpu=name", "--format=csv,noheader"]
        try:
            listed = subprocess.run(command, capture_output=True, timeout=_LISTING_SECONDS, check=True)  # noqa: S603
            models = listed.stdout.decode(errors="replace").strip().splitlines()
        except OSError, subprocess.SubprocessError:  # a broken driver; the card's test says what is wrong with it
            models = []
    return printable(", ".join(models)) or "an NVIDIA card"


def untested_line(device: str) -> str:
    """Return what can be said about this machine's NVIDIA cards without a test, or "" if it has none."""
    if not (models := nvidia_models()):
        return ""
    if not extras.installed(extras.Extra.GPU):
        return f"{models} is not used, because the extra gpu is missing; {extras.how_to_install(extras.Extra.GPU)}"
    if "cuda" not in device_names.drivers_of(device):
        return f"{models} is not used, because {exclusion('cuda:0', device)}"
    return f"{models} is tested when a trainer starts; to see its speed now, run: hydra-node doctor"


async def survey(device: str) -> list[CardReport]:
    """Test and time the cards that a value of the setting `device` selects, in a sandbox. That takes some seconds.

    A failure of a driver or of the sandbox becomes the `fault` of a report.
    """
    if not device_names.drivers_of(device):
        return []
    try:
        with Sandbox(_grant(device)) as sandbox:
            return _with_models(await sandbox.call(partial(examine, device), _LIMITS))
    except HydraError as error:
        return _sandbox_failure(device, error)


def survey_blocking(device: str) -> list[CardReport]:
    """Test and time cards as `survey` does, for code without an event loop."""
    if not device_names.drivers_of(device):
        return []
    try:
        return _with_models(call_once(partial(examine, device), _LIMITS, _grant(device)))
    except HydraError as error:
        return _sandbox_failure(device, error)


def _grant(device: str) -> SandboxGrant:
    from hydra_node.compute.engine.precompile import compile_kernels

    return SandboxGrant(DeviceAccess.of(device), kernels=compile_kernels)


def _sandbox_failure(device: str, error: HydraError) -> list[CardReport]:
    fault = f"its driver does not work in the sandbox that jobs run in ({error})"
    return _with_models([_unlisted(name, fault) for name in device_names.split(device)])


def _with_models(reports: list[CardReport]) -> list[CardReport]:
    """Fill in the descriptions that a driver has not given. A sandbox may not start the program that knows them."""
    return [each if each.description else each._replace(description=_guess_model(each.name)) for each in reports]


def examine(device: str) -> list[CardReport]:
    """Test and time the cards that "auto" or a list such as "cuda:0,cuda:1" selects, in this process."""
    from hydra_node.compute.exact.execution import DeviceError
    from hydra_node.compute.exact.gpu import cards

    try:
        names = [card.name for card in cards.cards_of("cuda")] if device == AUTO else device_names.split(device)
    except DeviceError as error:
        return [_unlisted(device, str(error))]
    return [_examine_card(name) for name in names]


def _examine_card(name: str) -> CardReport:
    from hydra_node.compute.exact import devices
    from hydra_node.compute.exact.execution import CPU, DeviceError, WrongResultError
    from hydra_node.compute.exact.gpu import cards

    try:
        card = cards.find(name)
    except DeviceError as error:
        return _unlisted(name, str(error))
    report = CardReport(
        name, card.description, uuid=card.uuid, is_unfit=bool(card.missing), memory_bytes=card.memory_bytes
    )
    if fault := devices.find_fault(name):
        return report._replace(fault=fault.reason, is_wrong=fault.is_wrong)
    try:
        return report._replace(speed=devices.speed(name), cpu_speed=devices.speed(CPU))
    except DeviceError as error:
        return report._replace(fault=str(error), is_wrong=isinstance(error, WrongResultError))


def _unlisted(name: str, fault: str) -> CardReport:
    """Return the report on a card that its driver has not described."""
    return CardReport("cuda" if name == AUTO else name, "", fault)


def _guess_model(name: str) -> str:
    return (nvidia_models() if name.startswith("cuda") else "") or "the card"

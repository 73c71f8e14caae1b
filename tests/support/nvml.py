"""A stand-in for NVIDIA's library NVML, with the functions and errors of its Python binding."""

from types import SimpleNamespace


class FakeNvml:
    """Put it into `sys.modules` as "pynvml". `uses` maps each card's UUID to the percent of its time, by PID."""

    NVML_ERROR_NOT_SUPPORTED = 3
    NVML_ERROR_NOT_FOUND = 6
    NVML_ERROR_GPU_IS_LOST = 15
    NVML_CLOCK_SM = 1

    class NVMLError(Exception):
        def __init__(self, value: int) -> None:
            super().__init__(f"NVML error {value}")
            self.value = value

    def __init__(self) -> None:
        self.uses: dict[str, dict[int, int]] = {}
        self.megahertz = 2000
        self.names_processes = True
        self.is_lost = False
        self.asked_since: list[int] = []

    def nvmlInit(self) -> None:
        self._require_card()

    def nvmlDeviceGetHandleByUUID(self, uuid: str) -> str:
        return uuid

    def nvmlDeviceGetProcessUtilization(self, uuid: str, since: int) -> list[SimpleNamespace]:
        self._require_card()
        self.asked_since.append(since)
        if not self.names_processes:
            raise self.NVMLError(self.NVML_ERROR_NOT_SUPPORTED)
        if not self.uses.get(uuid):
            raise self.NVMLError(self.NVML_ERROR_NOT_FOUND)
        return [SimpleNamespace(pid=pid, smUtil=used, timeStamp=since + 10) for pid, used in self.uses[uuid].items()]

    def nvmlDeviceGetUtilizationRates(self, uuid: str) -> SimpleNamespace:
        self._require_card()
        return SimpleNamespace(gpu=sum(self.uses.get(uuid, {}).values()))

    def nvmlDeviceGetClockInfo(self, _uuid: str, _clock: int) -> int:
        return self.megahertz

    def nvmlDeviceGetMaxClockInfo(self, _uuid: str, _clock: int) -> int:
        return 2000

    def _require_card(self) -> None:
        if self.is_lost:
            raise self.NVMLError(self.NVML_ERROR_GPU_IS_LOST)

"""Networks inside this machine, each host of which is a network namespace: to be cut off, or slow.

    with Switch(4) as network:
        subprocess.run([*network.within(0), "program", network.address(0)])

They need Linux, root and the program `ip`; otherwise they raise `NoNetworksError`, which says what is missing. No other
network of the machine is touched.
"""

import contextlib
import ctypes
import fcntl
import heapq
import os
import select
import shutil
import struct
import subprocess
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from pathlib import Path
from typing import Self

from hydra_node.errors import HydraError

PREFIX = "10.78.0"
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0
_CLONE_NEWNET = 0x40000000
_IFF_TUN, _IFF_NO_PI, _IFF_VNET_HDR = 0x0001, 0x1000, 0x4000
_CHECKSUMS_AND_LARGE_TCP = 0x01 | 0x02
_VIRTIO_HEADER = 10
_DESTINATION = _VIRTIO_HEADER + 19
"""Where the last byte of an IPv4 packet's destination is."""
QUEUE_PACKETS = "1000"
"""As `netem` has it; what comes when the queue is full is lost."""
MAX_PACKET = 65_536 + _VIRTIO_HEADER
CONGESTION = Path("/proc/sys/net/ipv4/tcp_congestion_control")
"""Each namespace has its own: as Linux comes, whatever this machine was set to."""
ALLOWED = CONGESTION.with_name("tcp_allowed_congestion_control")
"""What a namespace may choose; always reno, which is next to cubic."""
QUEUE_SECONDS = 0.02
"""How much of what hosts send at once a slow link takes from them before it has sent it."""


class NoNetworksError(HydraError):
    """This system, or this user, makes no network namespaces."""


def ip(*arguments: str) -> None:
    """Runs `ip`; raises NoNetworksError with what it says."""
    done = subprocess.run(["ip", *arguments], check=False, capture_output=True, text=True)
    if done.returncode:
        raise NoNetworksError(f"ip {' '.join(arguments)}: {done.stderr.strip()}")


def _go(namespace: int) -> None:
    """Takes this thread to the network that an open file stands for."""
    if ctypes.CDLL(None, use_errno=True).setns(namespace, _CLONE_NEWNET):
        raise NoNetworksError(f"setns: {os.strerror(ctypes.get_errno())}")


class Network(ABC):
    """Namespaces for `hosts`, gone after the `with`."""

    def __init__(self, hosts: int) -> None:
        self.hosts = hosts
        self._name = f"hydra-{os.getpid()}"

    def within(self, host: int) -> list[str]:
        """What a command begins with to run on a host."""
        return ["ip", "netns", "exec", self._namespace(host)]

    @contextlib.contextmanager
    def joined(self, host: int) -> Iterator[None]:
        """This thread, and what it starts, is on a host meanwhile."""
        with Path("/proc/thread-self/ns/net").open("rb") as before:
            with Path(f"/run/netns/{self._namespace(host)}").open("rb") as there:
                _go(there.fileno())
            try:
                yield
            finally:
                _go(before.fileno())

    @staticmethod
    def address(host: int) -> str:
        """A host's IP address."""
        return f"{PREFIX}.{host + 1}"

    def __enter__(self) -> Self:
        if sys.platform != "linux" or os.geteuid() != 0 or shutil.which("ip") is None:
            raise NoNetworksError("network namespaces need Linux, root and the program ip")
        try:
            for host in range(self.hosts):
                ip("netns", "add", self._namespace(host))
                ip("-n", self._namespace(host), "link", "set", "lo", "up")
            self._connect()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for host in range(self.hosts):
            with contextlib.suppress(NoNetworksError):
                ip("netns", "delete", self._namespace(host))

    def _namespace(self, host: int) -> str:
        return f"{self._name}-{host}"

    @abstractmethod
    def _connect(self) -> None:
        """Gives each namespace its device `net0`."""

    def _set_up(self, host: int) -> None:
        ip("-n", self._namespace(host), "address", "add", f"{self.address(host)}/24", "dev", "net0")
        ip("-n", self._namespace(host), "link", "set", "net0", "up")


class Switch(Network):
    """As fast as the machine; hosts can be cut off, which nobody is told."""

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        with contextlib.suppress(NoNetworksError):
            ip("netns", "delete", self._name)

    def cut(self, host: int) -> None:
        """From now on nothing reaches this host, nor comes from it."""
        ip("-n", self._name, "link", "set", f"port{host}", "nomaster")

    def mend(self, host: int) -> None:
        """Ends a cut."""
        ip("-n", self._name, "link", "set", f"port{host}", "master", "switch")

    def _connect(self) -> None:
        ip("netns", "add", self._name)
        ip("-n", self._name, "link", "add", "switch", "type", "bridge")
        ip("-n", self._name, "link", "set", "switch", "up")
        for host in range(self.hosts):
            port, far = f"port{host}", self._namespace(host)
            ip("-n", self._name, "link", "add", port, "type", "veth", "peer", "name", "net0", "netns", far)
            ip("-n", self._name, "link", "set", port, "master", "switch", "up")
            self._set_up(host)


class SlowLinks(Network):
    """Each host sends at most `rate` bytes a second, and all arrives `delay` seconds later.

    What `tc netem` does, on kernels without it, too: a thread carries the packets from host to host. If it is late,
    on a busy machine, what has waited for it counts as sent meanwhile, so the links are no slower; but nothing ever
    arrives sooner than after `delay`: TCP would take the way for that short, and send too little for many seconds.
    """

    def __init__(self, hosts: int, rate: float, delay: float) -> None:
        super().__init__(hosts)
        self._rate = rate
        self._delay = delay
        self._devices: list[int] = []
        self._stopping = threading.Event()
        self._carrier = threading.Thread(target=self._carry, name="links")

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        if self._carrier.is_alive():
            self._carrier.join()
        for device in self._devices:
            os.close(device)
        super().__exit__()

    def _connect(self) -> None:
        usual = "cubic" if "cubic" in ALLOWED.read_text().split() else "reno"
        for host in range(self.hosts):
            device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            self._devices.append(device)
            name = f"hydra{os.getpid() % 10**6}-{host}"
            flags = _IFF_TUN | _IFF_NO_PI | _IFF_VNET_HDR
            fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH14x", name.encode(), flags))
            # TCP hands over many packets as one, or this thread would be the slowest link
            fcntl.ioctl(device, _TUNSETOFFLOAD, _CHECKSUMS_AND_LARGE_TCP)
            ip("link", "set", name, "netns", self._namespace(host), "name", "net0", "txqueuelen", QUEUE_PACKETS)
            self._set_up(host)
            with self.joined(host):
                CONGESTION.write_text(usual)
        self._carrier.start()

    def _carry(self) -> None:
        under_way: list[tuple[float, int, int, bytes]] = []
        free_at = dict.fromkeys(self._devices, 0.0)
        waiting: set[int] = set()
        count = 0
        now = time.monotonic()
        while not self._stopping.is_set():
            # what a link cannot take yet waits in its sender's own queue, as in a real machine
            able = [device for device in self._devices if free_at[device] <= now + QUEUE_SECONDS]
            later = [free_at[device] - QUEUE_SECONDS for device in self._devices if device not in able]
            due = min([now + 0.1, *later, *(packet[0] for packet in under_way[:1])])
            ready, _, _ = select.select(able, (), (), 0.0)
            waiting &= {*ready, *(set(self._devices) - set(able))}
            if not ready:
                ready, _, _ = select.select(able, (), (), max(due - now, 0.0))
            now = time.monotonic()
            for device in ready:
                packet = os.read(device, MAX_PACKET)
                begun = free_at[device] if device in waiting else max(now, free_at[device])
                free_at[device] = begun + len(packet) / self._rate
                waiting.add(device)
                target = packet[_DESTINATION] - 1
                if packet[_VIRTIO_HEADER] >> 4 == 4 and target < self.hosts:
                    count += 1
                    arrival = max(now, free_at[device]) + self._delay
                    heapq.heappush(under_way, (arrival, count, self._devices[target], packet))
            while under_way and under_way[0][0] <= now:
                _, _, target, packet = heapq.heappop(under_way)
                with contextlib.suppress(BlockingIOError, OSError):
                    os.write(target, packet)

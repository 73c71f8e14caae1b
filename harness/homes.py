"""An emulated internet of public hosts and homes, each home behind its own NAT router.

    with Homes([Public(), Home(upnp=True), Home(rate=2.5e6)]) as network:
        subprocess.run([*network.within(1), "program", network.address(0)])

    public host -- backbone -- router -- home computer

Each of them is a network namespace, and none has a route out of the emulation. A router is what most home routers are:
Linux with nftables and miniupnpd. Besides what `harness.networks` requires, `nft` and `miniupnpd` must be installed.
"""

import collections
import contextlib
import fcntl
import json
import os
import re
import select
import shutil
import struct
import subprocess
import tempfile
import threading
import time
import uuid
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from harness.networks import IFF_NO_PI, IFF_TUN, MAX_PACKET, TUNSETIFF, NamespacesUnavailableError, Network, ip

# The ranges reserved for documentation count as private, so the emulation borrows public ones.
WAN, WAN6 = "11.0", "2a0e:1"
FIREWALL = """
table inet filter {{
  chain miniupnpd {{}}
  chain prerouting_miniupnpd {{}}
  chain postrouting_miniupnpd {{}}
  chain prerouting {{ type nat hook prerouting priority dstnat; jump prerouting_miniupnpd; }}
  chain postrouting {{ type nat hook postrouting priority srcnat; meta nfproto ipv4 oifname net0 masquerade {ports}; }}
  chain input {{ type filter hook input priority filter; iifname net0 ct state new,invalid {unsolicited}; }}
  chain forward {{
    type filter hook forward priority filter
    {udp}
    {outgoing}
    ct status dnat accept
    iifname net0 ct state new,invalid {unsolicited}
  }}
}}
"""


@dataclass(frozen=True)
class Public:
    """A server that anyone can dial. `rate` is its uplink in bytes per second, or None for no limit."""

    rate: float | None = None
    ipv6: bool = False


@dataclass(frozen=True)
class Home:
    """A computer behind a router that admits only the answers to what it has sent. Downlinks are not limited.

    Attributes:
        rate: Uplink speed in bytes per second, or None for no limit.
        ipv6: Whether the computer also has a public IPv6 address, behind the same firewall.
        upnp: Whether the router maps ports on request.
        symmetric: Whether each connection gets a random external port, which defeats hole punching.
        udp: Whether UDP passes the router.
        rejects: Whether the router answers unsolicited packets with an error instead of dropping them.
        only_https: Whether the router lets out nothing but TCP connections to port 443, as on some campuses.
    """

    rate: float | None = None
    ipv6: bool = False
    upnp: bool = False
    symmetric: bool = False
    udp: bool = True
    rejects: bool = False
    only_https: bool = False


@dataclass(frozen=True)
class Guest:
    """A further device behind the router of an earlier site, the `Home` with the number `home`."""

    home: int


def relayed_bytes(logs: Iterable[str]) -> int:
    """Return the bytes that peers have relayed, according to the texts of their logs at the level INFO."""
    return sum(int(count) for text in logs for count in re.findall(r"relayed (\d+) bytes", text))


class Homes(Network):
    """One host per site.

    Args:
        sites: The hosts, which are numbered in this order.
        rtt: Seconds of a round trip between any two hosts. Unless it is 0, a thread of this process delays each packet.
    """

    def __init__(self, sites: Sequence[Public | Home | Guest], rtt: float = 0.0) -> None:
        super().__init__(len(sites))
        self.sites = sites
        self._rtt = rtt
        self._cleanup = contextlib.ExitStack()

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()
        super().__exit__()

    @staticmethod
    def address(host: int) -> str:
        """Return a host's public IPv4 address. That of a home belongs to its router, so the host cannot bind it."""
        return f"{WAN}.{host}.2"

    def address6(self, host: int) -> str:
        """Return the IPv6 address of a host that has one."""
        subnet = 2 if isinstance(self.sites[host], Home) else 1
        return f"{WAN6}:{host + 1}:{subnet}::2"

    @property
    def sent(self) -> list[int]:
        """The bytes that each host has sent to the internet, including headers and retransmissions."""
        devices = json.loads(_run(self._name, "ip -json -statistics link"))
        received = {device["ifname"]: device["stats64"]["rx"]["bytes"] for device in devices}
        return [received.get(f"port{host}", 0) for host in range(self.hosts)]  # a guest's count for its home

    def on_router(self, host: int, *commands: str) -> str:
        """Run shell commands on a home's router and return their output."""
        return _run(self._router(host), *commands)

    def forward_port(self, host: int, port: int) -> None:
        """Have a home's router forward a TCP port to its computer, also for calls that come from inside the home."""
        computer = f"192.168.{host}.2"
        self.on_router(
            host,
            f"nft add rule inet filter prerouting ip daddr {self.address(host)} tcp dport {port} dnat ip to {computer}",
            f"nft add rule inet filter postrouting ip saddr {computer} ip daddr {computer} masquerade",
        )

    def renumber(self, host: int) -> str:
        """Give a home's router another IPv4 address, as some providers do every night, and return it."""
        address = f"{WAN}.{host}.3"
        self.on_router(
            host,
            "ip -4 address flush dev net0",
            f"ip address add {address}/24 dev net0",
            f"ip route add default via {WAN}.{host}.1",
        )
        return address

    def _router(self, host: int) -> str:
        return f"{self._namespace(host)}-router"

    def _connect(self) -> None:
        if not (shutil.which("nft") and shutil.which("miniupnpd")):
            raise NamespacesUnavailableError("emulated homes require the packages nftables and miniupnpd-nftables")
        self._add_router(self._name)
        # As on the internet, a packet for someone's private address vanishes without an error.
        _run(self._name, "ip route add blackhole default", "ip -6 route add blackhole default")
        for host, site in enumerate(self.sites):
            _run(self._namespace(host), _setting("ipv6/conf/default/accept_dad", 0))
            if isinstance(site, Home):
                self._add_home(host, site)
            elif isinstance(site, Guest):
                _cable(self._router(site.home), f"lan{host}", self._namespace(host), f"192.168.{host}", None)
            else:
                self._plug_in(host, site, self._namespace(host))
        if self._rtt:
            self._add_latency()

    def _add_router(self, namespace: str) -> None:
        ip("netns", "add", namespace)
        self._cleanup.callback(ip, "netns", "delete", namespace)
        _run(
            namespace,
            "ip link set lo up",
            _setting("ipv4/ip_forward", 1),
            _setting("ipv4/conf/all/rp_filter", 0),
            _setting("ipv4/conf/default/rp_filter", 0),
            _setting("ipv6/conf/all/forwarding", 1),
            _setting("ipv6/conf/default/accept_dad", 0),  # or addresses would be unusable for a second
        )

    def _plug_in(self, host: int, site: Public | Home, namespace: str) -> None:
        """Connect a server or a router to the backbone."""
        prefix6 = f"{WAN6}:{host + 1}:1" if site.ipv6 else None
        _cable(self._name, f"port{host}", namespace, f"{WAN}.{host}", prefix6)
        if site.rate:
            _run(namespace, f"tc qdisc add dev net0 root tbf rate {8 * site.rate:.0f}bit burst 64kb latency 100ms")

    def _add_home(self, host: int, home: Home) -> None:
        router = self._router(host)
        self._add_router(router)
        self._plug_in(host, home, router)
        prefix6 = f"{WAN6}:{host + 1}:2" if home.ipv6 else None
        _cable(router, "lan", self._namespace(host), f"192.168.{host}", prefix6)
        if prefix6:
            _run(self._name, f"ip route add {prefix6}::/64 via {WAN6}:{host + 1}:1::2")
        rules = FIREWALL.format(
            ports="fully-random" if home.symmetric else "",
            udp="" if home.udp else "meta l4proto udp drop",
            outgoing="oifname net0 tcp dport 443 accept; oifname net0 drop" if home.only_https else "",
            unsolicited="reject" if home.rejects else "drop",
        )
        _run(router, f"echo '{rules}' | nft -f -")
        if home.upnp:
            self._start_upnp(router)

    def _start_upnp(self, router: str) -> None:
        folder = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory()))
        settings = folder / "miniupnpd.conf"
        lines = ["ext_ifname=net0", "listening_ip=lan", "ipv6_disable=yes", "secure_mode=yes", f"uuid={uuid.uuid4()}"]
        settings.write_text("\n".join(lines) + "\n", encoding="utf-8")
        command = ["ip", "netns", "exec", router, "miniupnpd", "-d", "-f", str(settings), "-P", str(folder / "pid")]
        daemon = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self._cleanup.enter_context(daemon)
        self._cleanup.callback(daemon.kill)
        while not _run(router, "ss --no-header --listening --udp sport 1900"):
            if daemon.poll() is not None:
                raise NamespacesUnavailableError(f"miniupnpd exited with status {daemon.returncode}")

    def _add_latency(self) -> None:
        """Route all that crosses the backbone through a device that returns it later. Not every kernel has netem."""
        device = os.open("/dev/net/tun", os.O_RDWR)
        self._cleanup.callback(os.close, device)
        name = f"delay{os.getpid()}"
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH14x", name.encode(), IFF_TUN | IFF_NO_PI))
        ip("link", "set", name, "netns", self._name, "txqueuelen", "10000", "up")
        for family in ("-4", "-6"):
            rules = [f"ip {family} rule add iif port{host} table 1" for host in range(self.hosts)]
            _run(self._name, f"ip {family} route add default dev {name} table 1", *rules)
        stopping = threading.Event()
        thread = threading.Thread(target=_delay, args=(device, self._rtt / 2, stopping), name="latency")
        thread.start()
        self._cleanup.callback(thread.join)
        self._cleanup.callback(stopping.set)


def _delay(device: int, seconds: float, stopping: threading.Event) -> None:
    """Write each packet back to the device that it was read from, `seconds` later."""
    in_flight = collections.deque[tuple[float, bytes]]()
    while not stopping.is_set():
        patience = in_flight[0][0] - time.monotonic() if in_flight else 0.1
        if patience <= 0:
            os.write(device, in_flight.popleft()[1])
        elif select.select([device], (), (), patience)[0]:
            in_flight.append((time.monotonic() + seconds, os.read(device, MAX_PACKET)))


def _cable(gateway: str, port: str, client: str, prefix: str, prefix6: str | None) -> None:
    """Join two namespaces. In each prefix, the gateway's `port` gets the address 1, and the client's `net0` gets 2."""
    near = [
        f"ip link add {port} up type veth peer name net0 netns {client}",
        f"ip address add {prefix}.1/24 dev {port}",
    ]
    far = ["ip link set net0 up", f"ip address add {prefix}.2/24 dev net0", f"ip route add default via {prefix}.1"]
    if prefix6:
        near.append(f"ip address add {prefix6}::1/64 dev {port}")
        far += [f"ip address add {prefix6}::2/64 dev net0", f"ip route add default via {prefix6}::1"]
    _run(gateway, *near)
    _run(client, *far)


def _setting(name: str, value: int) -> str:
    return f"echo {value} > /proc/sys/net/{name}"


def _run(namespace: str, *commands: str) -> str:
    """Run shell commands in a namespace and return their output. Raises NamespacesUnavailableError."""
    return ip("netns", "exec", namespace, "sh", "-ec", "\n".join(commands))

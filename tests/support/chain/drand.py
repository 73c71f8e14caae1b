"""A drand relay on loopback that signs any round with a known key.

Deploy with `drand_key=PUBLIC_KEY`, and give validators the URL from `drand_relay()` in HYDRA_DRAND. To use it by hand,
run `python -m tests.support.chain.drand`.
"""

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from eth_hash.auto import keccak
from py_ecc.bn128.bn128_curve import G2, add, field_modulus, multiply
from py_ecc.fields import bn128_FQ

_SECRET = 1811_09878
_P = field_modulus
_DOMAIN = b"BLS_SIG_BN254G1_XMD:KECCAK-256_SVDW_RO_NUL_"
_KECCAK_RATE = 136
_KEY: Any = multiply(G2, _SECRET)
PUBLIC_KEY = "".join(f"{int(part):064x}" for coordinate in _KEY for part in reversed(coordinate.coeffs))


def sign(number: int) -> bytes:
    """Return the signature of a round."""
    uniform = _expand(keccak(number.to_bytes(8)))
    points = [_map_to_curve(int.from_bytes(half) % _P) for half in (uniform[:48], uniform[48:])]
    signature: Any = multiply(add(*points), _SECRET)
    return b"".join(int(coordinate).to_bytes(32) for coordinate in signature)


def true_answer(number: int) -> bytes:
    return json.dumps({"round": number, "signature": sign(number).hex()}).encode()


@contextmanager
def drand_relay(answer: Callable[[int], bytes] = true_answer, host: str = "127.0.0.1") -> Iterator[str]:
    """Serve /public/ROUND, and yield the URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(answer(int(self.path.removeprefix("/public/"))))

    yield from _serve(Handler, host)


@contextmanager
def stalling_relay(seconds: float) -> Iterator[str]:
    """Yield the URL of a relay that takes `seconds` to send its headers, without ever falling silent."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            with suppress(ConnectionError):  # the client has given up
                self.wfile.write(b"HTTP/1.1 200 OK\r\nServer: ")
                for _ in range(int(10 * seconds)):
                    self.wfile.write(b"x")
                    time.sleep(0.1)

    yield from _serve(Handler)


def _serve(handler: type[BaseHTTPRequestHandler], host: str = "127.0.0.1") -> Iterator[str]:
    with ThreadingHTTPServer((host, 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield f"http://{host}:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def _expand(message: bytes) -> bytes:
    """Return 96 uniform bytes (RFC 9380, section 5.3.1)."""
    suffix = _DOMAIN + bytes([len(_DOMAIN)])
    first = int.from_bytes(keccak(bytes(_KECCAK_RATE) + message + (96).to_bytes(2) + b"\0" + suffix))
    output = b""
    for index in (1, 2, 3):
        output += keccak((first ^ int.from_bytes(output[-32:])).to_bytes(32) + bytes([index]) + suffix)
    return output


def _map_to_curve(u: int) -> Any:
    """Apply the map of Shallue and van de Woestijne to y^2 = x^3 + 3, with Z = 1 (RFC 9380, section 6.6.1)."""
    plus, minus = bn128_FQ(1 + 4 * u * u), bn128_FQ(1 - 4 * u * u)
    offset = _root(bn128_FQ(-12), parity=0) * u / plus
    middle = bn128_FQ(-1) / 2
    candidates = (middle - offset, middle + offset, 1 - (plus / minus) ** 2 * 16 / 3)
    points = ((x, _root(x**3 + 3, u % 2)) for x in candidates)
    return next((x, y) for x, y in points if y * y == x**3 + 3)


def _root(square: bn128_FQ, parity: int) -> bn128_FQ:
    root = pow(int(square), (_P + 1) // 4, _P)
    return bn128_FQ(root if root % 2 == parity else -root)


if __name__ == "__main__":
    with drand_relay() as url:
        print(f"HYDRA_DRAND={url}\n--set drand_key={PUBLIC_KEY}", flush=True)
        threading.Event().wait()

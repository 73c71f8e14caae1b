"""A wallet extension for browser tests, which keeps its key outside the page and is as strict as MetaMask."""

import json
from dataclasses import dataclass, field
from typing import Any

from playwright.sync_api import BrowserContext

from hydra_node.chain.wallet.keystore import Wallet

USER_REJECTED, UNAUTHORIZED, UNKNOWN_CHAIN, INVALID_PARAMETERS = 4001, 4100, 4902, -32602
_PROVIDER = """
window.walletEvents = {};
const provider = {
  on: (name, listener) => { walletEvents[name] = listener; },
  async request({ method, params }) {
    const { result, code } = JSON.parse(await askWallet(method, JSON.stringify(params ?? [])));
    if (code) throw { code, message: `error ${code}` };
    return result;
  },
};
window.ethereum = provider;
"""
_ANNOUNCE = """
const info = { uuid: "0b1f4a52-5d0e-4d0c-9a53-6c1d4f3a2b10", name: "Fox <b>", icon: "data:,", rdns: "test.fox" };
const announce = () => dispatchEvent(new CustomEvent("eip6963:announceProvider", { detail: { info, provider } }));
addEventListener("eip6963:requestProvider", announce);
announce();
"""


@dataclass
class BrowserWallet:
    """A wallet that starts on Ethereum's main chain, and knows no other.

    Attributes:
        declines: The methods that its user declines.
        is_hardware: Whether its signatures end with 0 or 1.
        requests: The method and parameters of all that it was asked.
    """

    key: Wallet = field(default_factory=Wallet.create)
    declines: set[str] = field(default_factory=set)
    is_hardware: bool = False
    chain: int = 1
    known_chains: set[int] = field(default_factory=lambda: {1})
    is_unlocked: bool = False
    requests: list[tuple[str, Any]] = field(default_factory=list)

    def install(self, browser: BrowserContext, *, announces: bool = True) -> BrowserContext:
        """Put the wallet into a browser's pages, at `window.ethereum` and, if it `announces` itself, by EIP-6963."""
        browser.expose_function(
            "askWallet", lambda method, params: json.dumps(self._answer(method, json.loads(params)))
        )
        browser.add_init_script(f"{{{_PROVIDER}{_ANNOUNCE * announces}}}")
        return browser

    def asked(self, method: str) -> list[Any]:
        """Return the parameters of each request with this method."""
        return [params for name, params in self.requests if name == method]

    def _answer(self, method: str, params: Any) -> dict[str, Any]:
        self.requests.append((method, params))
        if method in self.declines:
            return {"code": USER_REJECTED}
        result: Any = None
        match method, params:
            case "eth_requestAccounts", _:
                self.is_unlocked, result = True, [self.key.address.lower()]
            case "eth_chainId", _:
                result = hex(self.chain)
            case "wallet_switchEthereumChain", [{"chainId": chain}] if int(chain, 16) in self.known_chains:
                self.chain = int(chain, 16)
            case "wallet_addEthereumChain", [{"chainId": chain, "chainName": _, "rpcUrls": [_], "nativeCurrency": _}]:
                self.known_chains.add(int(chain, 16))
            case "wallet_watchAsset", {"type": "ERC20", "options": {"address": _}}:
                result = True
            case "eth_signTypedData_v4", [address, text]:
                return self._sign(address, json.loads(text))
            case _:
                return {"code": UNKNOWN_CHAIN if method == "wallet_switchEthereumChain" else INVALID_PARAMETERS}
        return {"result": result}

    def _sign(self, address: str, typed: dict[str, Any]) -> dict[str, Any]:
        if not self.is_unlocked or address.lower() != self.key.address.lower():
            return {"code": UNAUTHORIZED}
        if typed["domain"]["chainId"] != self.chain or "EIP712Domain" not in typed["types"]:
            return {"code": INVALID_PARAMETERS}
        signature = self.key.sign_typed_data(typed)
        return {"result": f"0x{signature[:64].hex()}{signature[64] - 27 * self.is_hardware:02x}"}

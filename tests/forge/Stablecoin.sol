// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {ERC20} from "@openzeppelin/contracts/token/ERC20/ERC20.sol";

/// @notice A token like USDC: six decimals, no burning, and a blocklist. It can also charge a fee, as USDT may.
contract Stablecoin is ERC20("Test dollar", "USDC") {
    mapping(address => bool) private _blocked;
    uint256 private _fee;

    constructor() {
        _mint(msg.sender, 1e27);
    }

    function setBlocked(address account, bool blocked) external {
        _blocked[account] = blocked;
    }

    function setFee(uint256 fee) external {
        _fee = fee;
    }

    function decimals() public pure override returns (uint8) {
        return 6;
    }

    function _update(address from, address to, uint256 value) internal override {
        require(!_blocked[from] && !_blocked[to], "account is blocklisted");
        super._update(from, to, value - _fee);
    }
}

// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {ERC20} from "@openzeppelin/contracts/token/ERC20/ERC20.sol";
import {ERC20Permit} from "@openzeppelin/contracts/token/ERC20/extensions/ERC20Permit.sol";

/// @title HYDRA
/// @notice Fixed supply, 18 decimals, minted once to the treasury. Nobody can mint later.
contract HydraToken is ERC20, ERC20Permit {
    /// @notice The other contracts book amounts in 96 bits.
    error SupplyTooLarge(uint256 supply, uint256 limit);

    /// @param treasury receives the whole supply.
    /// @param supply wei.
    constructor(address treasury, uint256 supply) ERC20("Hydra", "HYDRA") ERC20Permit("Hydra") {
        if (supply > type(uint96).max) revert SupplyTooLarge(supply, type(uint96).max);
        _mint(treasury, supply);
    }
}

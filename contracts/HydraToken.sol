// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {ERC20} from "@openzeppelin/contracts/token/ERC20/ERC20.sol";
import {ERC20Permit} from "@openzeppelin/contracts/token/ERC20/extensions/ERC20Permit.sol";

/// @title HYDRA
/// @notice The ERC-20 token for rewards, stakes and bonds. It has 18 decimals and a fixed supply, which is minted once
/// to the treasury.
contract HydraToken is ERC20, ERC20Permit {
    /// @notice The supply does not fit in the 96 bits in which the other contracts record amounts.
    error SupplyTooLarge(uint256 supply, uint256 limit);

    /// @param treasury The account that receives the whole supply.
    /// @param supply The supply in wei.
    constructor(address treasury, uint256 supply) ERC20("Hydra", "HYDRA") ERC20Permit("Hydra") {
        if (supply > type(uint96).max) revert SupplyTooLarge(supply, type(uint96).max);
        _mint(treasury, supply);
    }
}

// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";

/// @title Deposits of a token that the protocol does not control
library Deposits {
    /// @notice The token has delivered another amount than was sent, as with a fee on transfers. The contract's records
    /// would no longer match its balance.
    error InexactTransfer(uint256 sent, uint256 received);

    /// @notice Move exactly `amount` from `payer`, who has approved it, to `holder`.
    function deposit(IERC20 token, address payer, address holder, uint256 amount) internal {
        uint256 before = token.balanceOf(holder);
        // The payer is always the caller of the public function.
        // slither-disable-next-line arbitrary-send-erc20
        SafeERC20.safeTransferFrom(token, payer, holder, amount);
        uint256 received = token.balanceOf(holder) - before;
        if (received != amount) revert InexactTransfer(amount, received);
    }
}

// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {IERC20Permit} from "@openzeppelin/contracts/token/ERC20/extensions/IERC20Permit.sol";
import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";
import {EIP712} from "@openzeppelin/contracts/utils/cryptography/EIP712.sol";
import {Nonces} from "@openzeppelin/contracts/utils/Nonces.sol";

/// @notice A transfer of `amount` wei from `owner` to `recipient`, which may be made until the time `deadline`.
struct Move {
    address owner;
    address recipient;
    uint256 amount;
    uint256 deadline;
}

/// @title Moves the tokens of an account that has no ether
/// @notice An EIP-2612 permit names a spender, but no recipient, so a gateway that held one could keep the tokens. The
/// owner therefore gives the permit to this contract, which spends it only on a transfer that the owner has signed too.
/// @dev It holds no tokens, has no privileges, and is unknown to the other contracts. Anyone can add it to a deployment.
contract Forwarder is EIP712, Nonces {
    using SafeERC20 for IERC20;

    /// @dev It names the gateway that sends it, so that nobody can get ahead of that transaction and waste its gas.
    bytes32 private constant MOVE_TYPEHASH =
        keccak256("Move(address owner,address recipient,uint256 amount,address gateway,uint256 nonce,uint256 deadline)");

    IERC20 public immutable token;

    error SignatureExpired(uint256 deadline);
    error InvalidSignature(address signer);

    constructor(IERC20 token_) EIP712("Hydra forwarder", "1") {
        token = token_;
    }

    /// @notice Make a transfer that its owner has signed for the caller.
    /// @param signature The owner's EIP-712 signature of `Move`.
    /// @param v With `r` and `s`, the owner's permit for this contract, with the move's amount and deadline.
    function move(Move calldata order, bytes calldata signature, uint8 v, bytes32 r, bytes32 s) external {
        if (block.timestamp > order.deadline) revert SignatureExpired(order.deadline);
        if (ECDSA.recover(_useDigest(order), signature) != order.owner) revert InvalidSignature(order.owner);
        _permit(order, v, r, s);
        // The owner's signature of this very transfer was checked above.
        // slither-disable-next-line arbitrary-send-erc20,arbitrary-send-erc20-permit
        token.safeTransferFrom(order.owner, order.recipient, order.amount);
    }

    function _useDigest(Move calldata order) private returns (bytes32) {
        uint256 nonce = _useNonce(order.owner);
        return _hashTypedDataV4(
            keccak256(abi.encode(MOVE_TYPEHASH, order.owner, order.recipient, order.amount, msg.sender, nonce, order.deadline))
        );
    }

    /// @dev Anyone who sees a permit can send it to the token first. It then fails here, but the allowance is in place.
    /// Without an allowance, the transfer reverts.
    function _permit(Move calldata order, uint8 v, bytes32 r, bytes32 s) private {
        try IERC20Permit(address(token)).permit(order.owner, address(this), order.amount, order.deadline, v, r, s) {} catch {}
    }
}

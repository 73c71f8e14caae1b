// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

/// @title A contract with functions that only other protocol contracts may call
/// @notice The deployer names those contracts once, and has no power afterward.
abstract contract Controlled {
    /// @notice The time at which this contract was deployed. None of its events is older, so readers need not search
    /// further back.
    uint256 public immutable createdAt = block.timestamp;
    address private immutable _deployer;

    address[] private _controllers;
    mapping(address => bool) private _isController;

    error Unauthorized(address account);

    modifier onlyController() {
        if (!_isController[msg.sender]) revert Unauthorized(msg.sender);
        _;
    }

    constructor(address deployer) {
        _deployer = deployer;
    }

    /// @notice Name the contracts that may call the restricted functions. Only the deployer may do this, and only once.
    function setControllers(address[] calldata accounts) external {
        if (msg.sender != _deployer || _controllers.length != 0) revert Unauthorized(msg.sender);
        for (uint256 i = 0; i < accounts.length; ++i) {
            _controllers.push(accounts[i]);
            _isController[accounts[i]] = true;
        }
    }

    /// @notice The contracts that may call the restricted functions. The list never changes once it is set.
    function controllers() external view returns (address[] memory) {
        return _controllers;
    }
}

// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

/// @notice The habits of early tokens in one: a bytes32 symbol, no return values, allowances that must be reset, an
/// event of its own, a transfer that fails silently, and a fallback function that accepts any call.
contract LegacyToken {
    bytes32 public constant symbol = "USDT";
    uint256 public constant decimals = 6;
    mapping(address => uint256) public balanceOf;
    mapping(address => mapping(address => uint256)) public allowance;

    event Transfer(address indexed from, address indexed to, uint256 value);
    event Noted();

    constructor() {
        balanceOf[msg.sender] = 1e27;
    }

    fallback() external {}

    function approve(address spender, uint256 value) external {
        require(value == 0 || allowance[msg.sender][spender] == 0);
        allowance[msg.sender][spender] = value;
    }

    function transfer(address to, uint256 value) external {
        if (value <= balanceOf[msg.sender]) _move(msg.sender, to, value);
    }

    function transferFrom(address from, address to, uint256 value) external {
        allowance[from][msg.sender] -= value;
        _move(from, to, value);
    }

    function _move(address from, address to, uint256 value) private {
        balanceOf[from] -= value;
        balanceOf[to] += value;
        emit Noted();
        emit Transfer(from, to, value);
    }
}

// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {IERC20Errors} from "@openzeppelin/contracts/interfaces/draft-IERC6093.sol";
import {MessageHashUtils} from "@openzeppelin/contracts/utils/cryptography/MessageHashUtils.sol";
import {Forwarder, Move} from "../../contracts/Forwarder.sol";
import {HydraToken} from "../../contracts/HydraToken.sol";
import {vm} from "./Vm.sol";

contract ForwarderTest {
    uint256 private constant KEY = 0xA11CE;
    uint256 private constant PAY = 20 ether;
    address private constant GATEWAY = address(0x6A7E);
    address private constant RECIPIENT = address(0x2EC);
    address private constant STRANGER = address(0x57A);

    HydraToken private token;
    Forwarder private forwarder;
    Move private order;
    bytes private signature;
    uint8 private v;
    bytes32 private r;
    bytes32 private s;

    function setUp() public {
        token = new HydraToken(vm.addr(KEY), 2 * PAY);
        forwarder = deploy();
        order = Move(vm.addr(KEY), RECIPIENT, PAY, block.timestamp + 1 hours);
        signature = signMove(KEY);
        bytes32 kind = keccak256("Permit(address owner,address spender,uint256 value,uint256 nonce,uint256 deadline)");
        bytes32 permit = keccak256(abi.encode(kind, order.owner, forwarder, PAY, 0, order.deadline));
        (v, r, s) = vm.sign(KEY, MessageHashUtils.toTypedDataHash(token.DOMAIN_SEPARATOR(), permit));
    }

    function test_a_signed_move_reaches_its_recipient_and_leaves_no_allowance() public {
        send(GATEWAY);
        vm.assertEq(token.balanceOf(RECIPIENT), PAY);
        vm.assertEq(token.balanceOf(order.owner), PAY);
        vm.assertEq(token.allowance(order.owner, address(forwarder)), 0);
    }

    function test_the_gateway_can_change_nothing_of_a_move() public {
        Move memory signed = order;
        order.recipient = GATEWAY;
        refuse(GATEWAY);
        order = signed;
        order.amount -= 1;
        refuse(GATEWAY);
        order = signed;
        order.deadline += 1;
        refuse(GATEWAY);
    }

    function test_a_permit_that_was_sent_first_neither_blocks_nor_redirects_the_move() public {
        vm.prank(STRANGER);
        token.permit(order.owner, address(forwarder), PAY, order.deadline, v, r, s);
        bytes memory genuine = signature;
        order.recipient = STRANGER;
        signature = signMove(0xBAD);
        refuse(GATEWAY);
        (order.recipient, signature) = (RECIPIENT, genuine);
        send(GATEWAY);
        vm.assertEq(token.balanceOf(RECIPIENT), PAY);
    }

    function test_a_move_works_once_even_with_a_standing_allowance() public {
        send(GATEWAY);
        approve();
        refuse(GATEWAY);
    }

    function test_another_gateway_cannot_use_it() public {
        refuse(STRANGER);
    }

    function test_it_is_void_on_another_chain() public {
        approve();
        vm.chainId(block.chainid + 1);
        refuse(GATEWAY);
    }

    function test_it_is_void_at_another_forwarder() public {
        forwarder = deploy();
        approve();
        refuse(GATEWAY);
    }

    function test_it_expires() public {
        vm.warp(order.deadline + 1);
        vm.expectPartialRevert(Forwarder.SignatureExpired.selector);
        send(GATEWAY);
    }

    function test_without_a_permit_nothing_moves_and_the_signature_stays_unused() public {
        r = 0;
        vm.expectPartialRevert(IERC20Errors.ERC20InsufficientAllowance.selector);
        send(GATEWAY);
        vm.assertEq(forwarder.nonces(order.owner), 0);
    }

    /// @dev scripts/planted_bugs.py passes a mutant in the environment.
    function deploy() private returns (Forwarder created) {
        bytes memory code = vm.envOr("PLANTED_Forwarder", vm.getCode("Forwarder.sol:Forwarder"));
        code = bytes.concat(code, abi.encode(token));
        assembly {
            created := create(0, add(code, 32), mload(code))
        }
    }

    function signMove(uint256 key) private view returns (bytes memory) {
        bytes32 kind = keccak256("EIP712Domain(string name,string version,uint256 chainId,address verifyingContract)");
        bytes32 domain = keccak256(abi.encode(kind, keccak256("Hydra forwarder"), keccak256("1"), block.chainid, forwarder));
        kind = keccak256("Move(address owner,address recipient,uint256 amount,address gateway,uint256 nonce,uint256 deadline)");
        bytes32 hash = keccak256(abi.encode(kind, order.owner, order.recipient, order.amount, GATEWAY, 0, order.deadline));
        (uint8 v_, bytes32 r_, bytes32 s_) = vm.sign(key, MessageHashUtils.toTypedDataHash(domain, hash));
        return abi.encodePacked(r_, s_, v_);
    }

    function approve() private {
        vm.prank(order.owner);
        token.approve(address(forwarder), type(uint256).max);
    }

    function send(address sender) private {
        vm.prank(sender);
        forwarder.move(order, signature, v, r, s);
    }

    function refuse(address sender) private {
        vm.expectPartialRevert(Forwarder.InvalidSignature.selector);
        send(sender);
    }
}

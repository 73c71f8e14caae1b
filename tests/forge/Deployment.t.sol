// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Controlled} from "../../contracts/base/Controlled.sol";
import {PausableEntry} from "../../contracts/base/PausableEntry.sol";
import {Factory} from "../../contracts/Factory.sol";
import {Limits} from "../../contracts/JobEscrow.sol";
import "./World.sol";

contract DeploymentTest is World {
    function test_not_even_the_deployer_can_call_restricted_functions() public {
        _restricted(address(stakes), stakes.allocate.selector);
        _restricted(address(stakes), stakes.release.selector);
        _restricted(address(stakes), stakes.slash.selector);
        _restricted(address(escrow), escrow.pause.selector);
        _restricted(address(escrow), escrow.unpause.selector);
        _restricted(address(voting), voting.setControllers.selector);
        _restricted(address(escrow), escrow.credit.selector);
        _restricted(address(escrow), escrow.open.selector);
        _restricted(address(escrow), escrow.start.selector);
        _restricted(address(escrow), escrow.recordWork.selector);
        _restricted(address(escrow), escrow.giveNotice.selector);
        _restricted(address(escrow), escrow.endWork.selector);
        _restricted(address(escrow), escrow.spendFee.selector);
        _restricted(address(escrow), escrow.publish.selector);
        _restricted(address(escrow), escrow.end.selector);
        _restricted(address(committees), committees.advance.selector);
        _restricted(address(committees), committees.slash.selector);
        _restricted(address(committees), committees.release.selector);
        _restricted(address(voting), voting.open.selector);
        _restricted(address(submissions), submissions.applyResult.selector);
        _restricted(address(training), training.cutOff.selector);
        _restricted(address(training), training.applyResult.selector);
    }

    function test_a_pause_stops_new_jobs_only() public {
        uint256 id = work(openTraining());
        by(GUARDIAN);
        escrow.pause();
        accuse(id, SPONSOR);
        fails(PausableEntry.Paused.selector);
        open(Kind.Campaign, SPONSOR);
        settle(id, paying(id, WORKER, PAY));
        eq(claim(id, WORKER, PAY), PAY);
        unstake(Role.Validator, validator(0), 1);
        by(GUARDIAN);
        escrow.unpause();
        open(Kind.Campaign, SPONSOR);
    }

    function test_a_pause_expires_and_cannot_be_renewed_at_once() public {
        by(GUARDIAN);
        escrow.pause();
        skip(7 days);
        open(Kind.Campaign, SPONSOR);
        skip(21 days - 1);
        fails(PausableEntry.PausedRecently.selector, GUARDIAN);
        escrow.pause();
        skip(1);
        by(GUARDIAN);
        escrow.pause();
    }

    function test_running_ahead_of_a_deployment_gains_nothing() public {
        bytes memory code = bytes.concat(system.codeOf("Voting", false), abi.encode(0, 0, 0, TREASURY));
        Factory factory = new Factory();
        Controlled created = Controlled(factory.create(code));
        vm.assertEq(factory.create(code), address(created));
        fails(Controlled.Unauthorized.selector);
        created.setControllers(new address[](1));
        eq(created.controllers().length, 0);
    }

    function test_invalid_parameters() public {
        _invalid("DrandBeacon", abi.encode(1, 2, 3, 4, 0, 3, 0), DrandBeacon.InvalidKey.selector);
        _invalid("HydraToken", abi.encode(TREASURY, 2 ** 96), HydraToken.SupplyTooLarge.selector);
        bytes4 range = Bounds.OutOfRange.selector;
        _invalid("StakeManager", abi.encode(token, 0, 1, 1, 4, TREASURY), range);
        _invalid("StakeManager", abi.encode(token, 1, 1, 1, 3, TREASURY), range);
        _invalid("DrandBeacon", bytes.concat(system.parameter("drand_key"), abi.encode(2 * START, 3, 0)), range);
        _invalid("DrandBeacon", bytes.concat(system.parameter("drand_key"), abi.encode(START, 0, 0)), range);
        _invalid("JobEscrow", abi.encode(token, Limits(1, 1, 1, 1, 1, 1, 1, 1, 0, 0, 0), TREASURY, GUARDIAN), range);
        _invalid("JobEscrow", abi.encode(token, Limits(1, 1, 2, 1, 1, 1, 1, 1, 1, 0, 0), TREASURY, GUARDIAN), range);
        _invalid("JobEscrow", abi.encode(token, Limits(1, 0, 1, 1, 1, 1, 1, 1, 1, 0, 0), TREASURY, GUARDIAN), range);
        _invalid("Committees", abi.encode(stakes, escrow, 0, 0, TREASURY), range);
        _invalid("TrainingRegistry", abi.encode(stakes, escrow, committees, 5, 4, TREASURY), range);
        _invalid("TrainingRegistry", abi.encode(stakes, escrow, committees, 3, 4, TREASURY), range);
    }

    function _invalid(string memory name, bytes memory arguments, bytes4 expected) private {
        bytes memory code = bytes.concat(system.codeOf(name, false), arguments);
        bytes4 actual;
        assembly {
            pop(create(0, add(code, 32), mload(code)))
            returndatacopy(0, 0, 4)
            actual := mload(0)
        }
        require(actual == expected, name);
    }

    function _restricted(address target, bytes4 selector) private {
        by(address(system));
        (bool success, bytes memory reason) = target.call(bytes.concat(selector, new bytes(512)));
        require(!success && bytes4(reason) == Controlled.Unauthorized.selector);
    }
}

// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";
import "./World.sol";

/// @notice The committee's two moves, `certify` and `restart`.
contract MovesTest is World {
    uint256 private constant ID = 1;
    uint256 private constant CURVE_ORDER = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141;

    /// @dev The last of the six validators is drawn, but does not accept.
    function setUp() public override {
        super.setUp();
        draw(open(Kind.Training, SPONSOR), SALT);
        accept(ID, 0, 5);
    }

    function test_the_first_restart_begins_the_work() public {
        _cannotCertify(upTo(1), _quorum(upTo(1)), TrainingRegistry.NoLaunch.selector);
        bytes32 link = digestOf(ID, alone(WORKER));
        bytes memory signatures = signedBy(ID, 0, 4, link);
        vm.expectEmit(address(training));
        emit TrainingRegistry.Restarted(ID, 1, 0, alone(WORKER), link);
        training.restart(ID, alone(WORKER), signatures);
        require(jobOf(ID).hasWork && training.head(ID).link == link);
    }

    function test_a_restart_continues_from_the_head() public {
        work(ID);
        bytes32 link = digestOf(ID, upTo(20));
        bytes memory signatures = _quorum(upTo(20));
        vm.expectEmit(address(training));
        emit TrainingRegistry.Certified(ID, 1, upTo(20), 4, link);
        training.certify(ID, upTo(20), signatures);
        training.restart(ID, alone(STRANGER), signedBy(ID, 1, 5, digestOf(ID, alone(STRANGER))));
        require(training.head(ID).step == 20 && training.head(ID).launch == 2);
    }

    function test_the_last_step_ends_the_work() public {
        certify(work(ID), 99);
        require(!settlements.isDue(ID));
        certify(ID, 100);
        eq(jobOf(ID).workEnd, block.timestamp);
        _cannotRestart(ID, alone(WORKER), TrainingRegistry.NotRunning.selector);
        advance(ID);
        require(roundOf(ID).closing);
    }

    function test_moves_need_a_running_training_job() public {
        reach(jobOf(work(ID)).workEnd);
        _cannotCertify(upTo(1), _quorum(upTo(1)), TrainingRegistry.NotRunning.selector);
        _cannotRestart(openCampaign(), alone(WORKER), TrainingRegistry.NotRunning.selector);
        _cannotRestart(open(Kind.Training, SPONSOR), alone(WORKER), TrainingRegistry.NotRunning.selector);
    }

    function test_bounds_of_a_certificate() public {
        certify(work(ID), 20);
        Certificate[4] memory invalid = [upTo(20), upTo(101), upTo(21), upTo(21)];
        (invalid[2].segmentCid, invalid[3].segmentCid) = ("", new string(97));
        for (uint256 i = 0; i < invalid.length; ++i) {
            _cannotCertify(invalid[i], _quorum(invalid[i]), Bounds.OutOfRange.selector);
        }
    }

    function test_bounds_of_a_launch() public {
        _cannotRestart(ID, Launch(new address[](0), new address[](0), 0), Bounds.OutOfRange.selector);
        _cannotRestart(ID, Launch(new address[](65), new address[](0), 0), Bounds.OutOfRange.selector);
        _cannotRestart(ID, Launch(new address[](1), new address[](257), 0), Bounds.OutOfRange.selector);
        Launch memory largest = Launch(new address[](64), new address[](256), 0);
        training.restart(ID, largest, signedBy(ID, 0, 4, digestOf(ID, largest)));
    }

    function test_a_move_needs_a_quorum_of_distinct_members() public {
        bytes32 digest = digestOf(work(ID), upTo(1));
        _cannotCertify(upTo(1), "", Committees.NoQuorum.selector);
        _cannotCertify(upTo(1), signedBy(ID, 0, 3, digest), Committees.NoQuorum.selector);
        (uint256 low, uint256 high) = validator(0) < validator(1) ? (0, 1) : (1, 0);
        bytes memory first = signedBy(high, digest);
        _cannotCertify(upTo(1), bytes.concat(first, signedBy(low, digest)), Committees.UnorderedSigners.selector);
        _cannotCertify(upTo(1), bytes.concat(first, first, first, first), Committees.UnorderedSigners.selector);
        _cannotCertify(upTo(1), signedBy(5, digest), Committees.NotMember.selector);
    }

    function test_only_canonical_signatures_count() public {
        work(ID);
        bytes memory signatures = _quorum(upTo(1));
        (bytes32 r, uint256 s) = abi.decode(signatures, (bytes32, uint256));
        bytes memory mirrored = abi.encodePacked(r, CURVE_ORDER - s, 55 - uint8(signatures[64]));
        _cannotCertify(upTo(1), mirrored, ECDSA.ECDSAInvalidSignatureS.selector);
        _cannotCertify(upTo(1), abi.encodePacked(signatures, r, s), ECDSA.ECDSAInvalidSignatureLength.selector);
        _cannotCertify(upTo(1), abi.encodePacked(r, s, uint8(0)), ECDSA.ECDSAInvalidSignature.selector);
    }

    function test_signatures_cover_every_field() public {
        work(ID);
        Certificate[4] memory other = [upTo(2), upTo(1), upTo(1), upTo(1)];
        (other[1].record, other[2].state, other[3].segmentCid) = (SALT, SALT, "other");
        for (uint256 i = 0; i < other.length; ++i) {
            _cannotCertify(other[i], _quorum(upTo(1)), Committees.NotMember.selector);
        }
    }

    function test_signatures_are_valid_once_and_only_directly_after_their_link() public {
        work(ID);
        bytes memory certified = _quorum(upTo(20));
        bytes memory restarted = signedBy(ID, 0, 4, digestOf(ID, alone(WORKER)));
        training.restart(ID, alone(WORKER), restarted);
        fails(Committees.NotMember.selector);
        training.restart(ID, alone(WORKER), restarted);
        _cannotCertify(upTo(20), certified, Committees.NotMember.selector);
    }

    function test_signatures_are_valid_for_one_job_on_one_chain() public {
        bytes memory signatures = signedBy(ID, 0, 4, digestOf(ID, alone(WORKER)));
        uint256 other = openTraining();
        fails(Committees.NotMember.selector);
        training.restart(other, alone(WORKER), signatures);
        vm.chainId(block.chainid + 1);
        fails(Committees.NotMember.selector);
        training.restart(ID, alone(WORKER), signatures);
    }

    function _quorum(Certificate memory certificate) private view returns (bytes memory) {
        return signedBy(ID, 0, 4, digestOf(ID, certificate));
    }

    function _cannotCertify(Certificate memory certificate, bytes memory signatures, bytes4 reason) private {
        fails(reason);
        training.certify(ID, certificate, signatures);
    }

    function _cannotRestart(uint256 id, Launch memory launch, bytes4 reason) private {
        bytes memory signatures = signedBy(id, 0, 4, digestOf(id, launch));
        fails(reason);
        training.restart(id, launch, signatures);
    }
}

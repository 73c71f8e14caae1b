// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Controlled} from "../../contracts/base/Controlled.sol";
import {vm} from "./Vm.sol";

/// @notice Executes the deployment plan with its public parameters.
contract System {
    string private constant ARTIFACTS = "node/hydra_node/chain/artifacts/";

    mapping(string name => address) public addressOf;

    /// @param packaged Whether to deploy the packaged, optimized bytecode instead of Forge's build.
    function deploy(address treasury, address guardian, bool packaged) external {
        (addressOf["treasury"], addressOf["guardian"], addressOf["admin"]) = (treasury, guardian, address(this));
        string memory plan = _read("plan");
        for (uint256 i = 0; vm.keyExistsJson(plan, _key(".deployments", i, "")); ++i) {
            string memory name = vm.parseJsonString(plan, _key(".deployments", i, ".contract"));
            bytes memory code = bytes.concat(codeOf(name, packaged), _arguments(plan, _key(".deployments", i, ".args")));
            address deployed;
            assembly {
                deployed := create(0, add(code, 32), mload(code))
            }
            require(deployed != address(0), name);
            addressOf[name] = deployed;
        }
        for (uint256 i = 0; vm.keyExistsJson(plan, _key(".grants", i, "")); ++i) {
            bytes32 role = keccak256(bytes(vm.parseJsonString(plan, _key(".grants", i, ".role"))));
            address to = _address(plan, _key(".grants", i, ".to"));
            Controlled(_address(plan, _key(".grants", i, ".contract"))).grantRole(role, to);
        }
        for (uint256 i = 0; vm.keyExistsJson(plan, _key(".renounce", i, "")); ++i) {
            Controlled(_address(plan, _key(".renounce", i, ""))).renounceRole(0, address(this));
        }
    }

    function parameter(string memory name) public view returns (uint256) {
        if (addressOf[name] != address(0)) return uint160(addressOf[name]);
        return vm.parseJsonUint(_read("plan"), string.concat(".parameters.", name, ".public"));
    }

    /// @dev scripts/planted_bugs.py passes a mutant in the environment, so that no test has to be recompiled.
    function codeOf(string memory name, bool packaged) public view returns (bytes memory code) {
        if (packaged) return vm.parseJsonBytes(_read(name), ".bytecode");
        code = vm.envOr(string.concat("PLANTED_", name), code);
        if (code.length == 0) code = vm.getCode(string.concat(name, ".sol:", name));
    }

    /// @dev All constructor arguments have static types, so their encoding is a sequence of words.
    function _arguments(string memory plan, string memory list) private view returns (bytes memory encoded) {
        for (uint256 i = 0; vm.keyExistsJson(plan, _key(list, i, "")); ++i) {
            string[] memory names = new string[](1);
            if (vm.keyExistsJson(plan, _key(list, i, ".struct"))) {
                names = vm.parseJsonStringArray(plan, _key(list, i, ".struct"));
            } else {
                names[0] = vm.parseJsonString(plan, _key(list, i, ".*"));
            }
            for (uint256 j = 0; j < names.length; ++j) {
                encoded = abi.encodePacked(encoded, parameter(names[j]));
            }
        }
    }

    function _address(string memory plan, string memory key) private view returns (address) {
        return addressOf[vm.parseJsonString(plan, key)];
    }

    function _read(string memory name) private view returns (string memory) {
        return vm.readFile(string.concat(ARTIFACTS, name, ".json"));
    }

    function _key(string memory list, uint256 index, string memory field) private pure returns (string memory) {
        return string.concat(list, "[", vm.toString(index), "]", field);
    }
}

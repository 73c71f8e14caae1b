// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Controlled} from "../../contracts/base/Controlled.sol";
import {Factory} from "../../contracts/Factory.sol";
import {vm} from "./Vm.sol";

/// @notice Executes the deployment plan with its public parameters.
contract System {
    string private constant ARTIFACTS = "node/hydra_node/chain/artifacts/";

    mapping(string name => address) public addressOf;
    Factory private _factory = new Factory();

    /// @notice Make the next deployment a hosted network's. The plan's public parameters name no operator.
    function setOperator(address operator) external {
        addressOf["operator"] = operator;
    }

    /// @param packaged Whether to deploy the packaged, optimized bytecode instead of Forge's build.
    /// @param token An existing token, or zero.
    function deploy(address treasury, address guardian, bool packaged, address token, bool usesDrand) external {
        (addressOf["treasury"], addressOf["guardian"], addressOf["deployer"]) = (treasury, guardian, address(this));
        addressOf["token"] = token;
        string memory plan = _read("plan");
        for (uint256 i = 0; vm.keyExistsJson(plan, _key(i, "")); ++i) {
            string memory name = vm.parseJsonString(plan, _key(i, ".name"));
            string memory role = name;
            if (vm.keyExistsJson(plan, _key(i, ".serves_as"))) role = vm.parseJsonString(plan, _key(i, ".serves_as"));
            if (addressOf[role] != address(0) || (!usesDrand && keccak256(bytes(name)) == keccak256("DrandBeacon"))) continue;
            addressOf[role] = _factory.create(bytes.concat(codeOf(name, packaged), _arguments(plan, i)));
        }
        for (uint256 i = 0; vm.keyExistsJson(plan, _key(i, "")); ++i) {
            _setControllers(plan, i);
        }
    }

    /// @notice The ABI encoding of a parameter or of a contract's address.
    function parameter(string memory name) public view returns (bytes memory) {
        if (addressOf[name] != address(0)) return abi.encode(addressOf[name]);
        string memory key = string.concat(".parameters.", name, ".public");
        if (keccak256(bytes(name)) == keccak256("drand_key")) return vm.parseJsonBytes(_read("plan"), key);
        return abi.encode(vm.parseJsonUint(_read("plan"), key));
    }

    /// @dev scripts/planted_bugs.py passes a mutant in the environment, so that no test has to be recompiled.
    function codeOf(string memory name, bool packaged) public view returns (bytes memory code) {
        if (packaged) return vm.parseJsonBytes(_read(name), ".bytecode");
        code = vm.envOr(string.concat("PLANTED_", name), code);
        if (code.length == 0) code = vm.getCode(string.concat(name, ".sol:", name));
    }

    /// @dev All constructor arguments have static types, so their encoding is a sequence of words.
    function _arguments(string memory plan, uint256 index) private view returns (bytes memory encoded) {
        string[] memory names = vm.parseJsonStringArray(plan, _key(index, ".arguments"));
        for (uint256 i = 0; i < names.length; ++i) {
            encoded = bytes.concat(encoded, parameter(names[i]));
        }
    }

    function _setControllers(string memory plan, uint256 index) private {
        string[] memory names = vm.parseJsonStringArray(plan, _key(index, ".controllers"));
        if (names.length == 0) return;
        address[] memory controllers = new address[](names.length);
        for (uint256 i = 0; i < names.length; ++i) {
            controllers[i] = addressOf[names[i]];
        }
        Controlled(addressOf[vm.parseJsonString(plan, _key(index, ".name"))]).setControllers(controllers);
    }

    function _read(string memory name) private view returns (string memory) {
        return vm.readFile(string.concat(ARTIFACTS, name, ".json"));
    }

    function _key(uint256 index, string memory field) private pure returns (string memory) {
        return string.concat(".contracts[", vm.toString(index), "]", field);
    }
}

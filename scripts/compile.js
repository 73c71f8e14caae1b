// Compiles the contracts with the npm compiler and writes the packaged artifacts, one JSON file per contract.
// The output depends only on the sources and the compiler.
//
//     node scripts/compile.js            write node/hydra_node/chain/artifacts
//     node scripts/compile.js --out DIR  write DIR instead

"use strict";

const fs = require("node:fs");
const path = require("node:path");
const solc = require("solc");

const ROOT = path.resolve(__dirname, "..");
const SHIPPED = [
  "Factory",
  "HydraToken",
  "DrandBeacon",
  "BlockhashBeacon",
  "StakeManager",
  "JobEscrow",
  "Committees",
  "Voting",
  "SubmissionRegistry",
  "TrainingRegistry",
  "Settlements",
  "Forwarder",
];
const MAX_RUNTIME_BYTES = 24576; // EIP-170

function readSource(name) {
  const base = name.startsWith("@") ? path.join(ROOT, "node_modules") : ROOT;
  try {
    return { contents: fs.readFileSync(path.join(base, name), "utf8") };
  } catch (error) {
    return { error: error.message };
  }
}

function compile() {
  const sources = {};
  for (const name of SHIPPED) {
    const file = `contracts/${name}.sol`;
    sources[file] = { content: readSource(file).contents };
  }
  const input = {
    language: "Solidity",
    sources,
    settings: {
      evmVersion: "paris",
      optimizer: { enabled: true, runs: 200 },
      metadata: { bytecodeHash: "none" },
      outputSelection: {
        "*": { "*": ["abi", "evm.bytecode.object", "evm.deployedBytecode.object"] },
      },
    },
  };
  const output = JSON.parse(solc.compile(JSON.stringify(input), { import: readSource }));
  const problems = output.errors ?? [];
  for (const problem of problems) process.stderr.write(problem.formattedMessage);
  if (problems.length > 0) throw new Error("the contracts do not compile without errors and warnings");
  return output.contracts;
}

function sortKeys(value) {
  if (Array.isArray(value)) return value.map(sortKeys);
  if (value === null || typeof value !== "object") return value;
  return Object.fromEntries(
    Object.keys(value)
      .sort()
      .map((key) => [key, sortKeys(value[key])]),
  );
}

function main() {
  const flag = process.argv.indexOf("--out");
  const out = flag > 0 ? process.argv[flag + 1] : path.join(ROOT, "node/hydra_node/chain/artifacts");
  const compiled = compile();
  fs.mkdirSync(out, { recursive: true });
  for (const name of SHIPPED) {
    const contract = compiled[`contracts/${name}.sol`][name];
    const size = contract.evm.deployedBytecode.object.length / 2;
    if (size > MAX_RUNTIME_BYTES) throw new Error(`${name} has ${size} bytes, above the EIP-170 limit`);
    const artifact = {
      name,
      abi: contract.abi,
      bytecode: `0x${contract.evm.bytecode.object}`,
      compiler: `solc ${solc.version()}, paris, optimizer 200 runs`,
    };
    fs.writeFileSync(path.join(out, `${name}.json`), `${JSON.stringify(sortKeys(artifact), null, 1)}\n`);
    process.stdout.write(`${name.padEnd(20)} ${String(size).padStart(6)} bytes\n`);
  }
}

main();

// Runs Ganache 7.9.2, which is archived, with workarounds for its bugs. With a block time, it never mines some
// of an account's pipelined transactions. So it mines each on arrival, and a heartbeat makes chain time pass.
//
//     DEVNET_MNEMONIC=WORDS node ganache.cjs PACKAGE_DIRECTORY PORT BLOCK_SECONDS OPTIONS_AS_JSON
"use strict";

const { setTimeout: sleep } = require("node:timers/promises");

const KINDS = new Map([
  ["eth_sendRawTransaction", "transaction"],
  ["eth_sendTransaction", "transaction"],
  ["evm_mine", "block"],
  ["eth_estimateGas", "estimate"],
]);
const NONCE_GAP_MILLISECONDS = 2000;
const MAX_WAIT_MILLISECONDS = 60_000;

const [directory, port, blockSeconds, options] = process.argv.slice(2);
const settings = JSON.parse(options);
settings.wallet.mnemonic = process.env.DEVNET_MNEMONIC;
const server = require(directory).server(settings);
const provider = server.provider;

// A request waits for earlier ones of the other kinds, because Ganache hangs when they overlap:
// - An estimate runs its call many times on the live state. If a block is mined meanwhile and makes the call fail, it
//   raises the gas forever, never answers, and slows every other request.
// - A transaction that arrives during `evm_mine` is neither mined nor answered until another request mines.
const inFlight = new Set();
const request = provider._requestRaw.bind(provider);
provider._requestRaw = (call) => {
  const kind = KINDS.get(call.method);
  if (!kind) return request(call);
  // A transaction that waits here looks lost, so its sender resends it. Ganache could execute both copies.
  const signed = call.method === "eth_sendRawTransaction" && call.params?.[0];
  const original = signed && [...inFlight].find((each) => each.signed === signed);
  if (original) return original.started;

  const others = [...inFlight].filter((each) => each.kind !== kind);
  const started = Promise.all(others.map((each) => each.done)).then(() => request(call));
  const done = started
    .then((response) => Promise.race([response.value, givenUp(kind === "transaction")]))
    .catch(() => {}); // the caller receives the error
  const entry = { kind, signed, started, done };
  inFlight.add(entry);
  done.then(() => inFlight.delete(entry));
  return started;
};

/**
 * Resolves when other requests should stop waiting for one that has not been answered.
 * @param {boolean} isTransaction
 */
async function givenUp(isTransaction) {
  await sleep(NONCE_GAP_MILLISECONDS);
  // A transaction behind a nonce gap is queued, and not answered before the gap is filled. That may need an estimate.
  const { queued } = await provider.request({ method: "txpool_content", params: [] });
  if (isTransaction && Object.keys(queued).length > 0) return;
  await sleep(MAX_WAIT_MILLISECONDS);
}

// As in Ganache's own command, an internal error does not stop the chain.
process.on("unhandledRejection", console.error);

async function main() {
  await server.listen(Number(port), "127.0.0.1");
  for (const signal of ["SIGTERM", "SIGINT"]) process.once(signal, () => server.close().finally(() => process.exit(0)));
  // With `miner.blockTime`, a transaction that arrives while its sender's previous one is being saved is never mined.
  while (Number(blockSeconds)) {
    await sleep(1000 * Number(blockSeconds));
    await provider.request({ method: "evm_mine", params: [] }).catch(console.error);
  }
}

main().catch((error) => {
  console.error(error.message);
  process.exit(1);
});

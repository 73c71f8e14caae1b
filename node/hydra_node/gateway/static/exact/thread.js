// One thread's instance of the WebAssembly interpreter, which scripts/webassembly.py compiles from the trainers'
// source.

import { t } from "../words.js";

const PAUSE_MS = 0.02;

/**
 * Return a function with which this thread takes part in a routine. It returns when the routine is complete.
 *
 * @param {object} setup
 * @param {WebAssembly.Module} setup.module
 * @param {WebAssembly.Memory} setup.memory
 * @param {{stack: number, scratch: number, registers: number}} setup.workspace This thread's part of the memory.
 * @param {Int32Array} setup.failed A flag that all threads share.
 */
export async function instantiate({ module, memory, workspace, failed }) {
  // The machine calls this while it waits for another thread's work, which would never end if that thread had failed.
  const pause = () => {
    if (Atomics.wait(failed, 0, 0, PAUSE_MS) === "not-equal") throw new Error(t("A computing thread has failed."));
  };
  /** @type {{exports: any}} */
  const { exports } = await WebAssembly.instantiate(module, { env: { memory, sched_yield: pause } });
  const { stack, scratch, registers } = workspace;
  exports.__stack_pointer.value = stack;

  return ({ code, slots, counters }) => {
    try {
      exports.take_part(code.address, code.size, slots.address, slots.size, counters.address, scratch, registers);
    } catch (error) {
      Atomics.store(failed, 0, 1);
      throw error;
    }
  };
}

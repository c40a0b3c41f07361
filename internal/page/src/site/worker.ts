// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Runs the planner's WebAssembly module off the page's thread.

import type { FromWorker, ToWorker } from "./messages";

declare function importScripts(address: string): void;
/** Go's loader defines this class. */
declare class Go {
  importObject: WebAssembly.Imports;
  run(instance: WebAssembly.Instance): Promise<void>;
}
/** The module defines this function when it starts. */
declare function distorchPlan(question: string): string | undefined;

importScripts("wasm_exec.js");

let started: Promise<void> | undefined;

async function start(module: WebAssembly.Module) {
  const go = new Go();
  // run resolves only when the module exits.
  void go.run(await WebAssembly.instantiate(module, go.importObject));
}

async function answer(question: string): Promise<FromWorker> {
  try {
    await started;
    const json = distorchPlan(question);
    return json ? { answer: json } : { crash: "it exited" };
  } catch (error) {
    return { crash: String(error) };
  }
}

addEventListener("message", async ({ data }: MessageEvent<ToWorker>) => {
  if ("module" in data) started = start(data.module);
  else postMessage(await answer(data.question));
});

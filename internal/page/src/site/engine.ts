// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { PlannerAnswer, PlannerQuestion } from "../api.gen";
import type { FromWorker, ToWorker } from "./messages";

/** A cancelled search may run this long, because starting another worker takes about as long. */
const graceMs = 200;

export async function fetchFile(name: string): Promise<Response> {
  const response = await fetch(name).catch(() => {
    throw new Error(`Cannot download ${name}. Check the connection.`);
  });
  if (!response.ok) throw new Error(`Cannot download ${name}: the server answered with status ${response.status}.`);
  return response;
}

async function compile(): Promise<WebAssembly.Module> {
  if (typeof WebAssembly !== "object") {
    throw new Error("WebAssembly is unavailable in this browser. Turn it on, or run distorch plan in a terminal.");
  }
  const response = await fetchFile("planner.wasm.gz");
  try {
    let bytes = await response.arrayBuffer();
    // Some servers declare the compression, and the browser has then undone it.
    if (new DataView(bytes).getUint16(0) === 0x1f8b) {
      bytes = await new Response(new Blob([bytes]).stream().pipeThrough(new DecompressionStream("gzip"))).arrayBuffer();
    }
    return await WebAssembly.compile(bytes);
  } catch (error) {
    throw new Error(
      `Cannot load planner.wasm.gz. The download is damaged, or the server forbids WebAssembly. (${error})`,
    );
  }
}

/**
 * Engine answers questions in a worker, one at a time. A search cannot be interrupted, so
 * cancelling ends the worker. The next worker starts from the same compiled module.
 */
export class Engine {
  private module?: Promise<WebAssembly.Module>;
  private worker?: Worker;
  private queue: Promise<unknown> = Promise.resolve();

  /** Downloads and compiles the module. After a failure, the next call tries again. */
  load(): Promise<WebAssembly.Module> {
    this.module ??= compile().catch((error) => {
      this.module = undefined;
      throw error;
    });
    return this.module;
  }

  ask(question: PlannerQuestion, signal: AbortSignal): Promise<PlannerAnswer> {
    const answer = this.queue.then(async () => {
      const module = await this.load();
      signal.throwIfAborted();
      const reply = JSON.parse(await this.run(module, JSON.stringify(question), signal));
      if (reply.error) throw new Error(reply.error.message);
      return reply;
    });
    this.queue = answer.catch(() => {});
    return answer;
  }

  private run(module: WebAssembly.Module, question: string, signal: AbortSignal): Promise<string> {
    if (!this.worker) {
      this.worker = new Worker("worker.js");
      this.worker.postMessage({ module } satisfies ToWorker);
    }
    const { worker } = this;
    const finished = new AbortController();
    const whileRunning = { signal: finished.signal };
    let timer: number | undefined;
    return new Promise<string>((resolve, reject) => {
      const stop = (reason: unknown) => {
        worker.terminate();
        this.worker = undefined;
        reject(reason);
      };
      const crash = (reason: string) =>
        stop(new Error(`The planner stopped: ${reason}. Try again, or use fewer machines.`));
      const receive = ({ data }: MessageEvent<FromWorker>) =>
        "crash" in data ? crash(data.crash) : resolve(data.answer);
      const cancel = () => {
        timer = setTimeout(() => stop(signal.reason), graceMs);
      };
      const fail = () =>
        stop(new Error("Cannot start worker.js and wasm_exec.js. Check that the server has both files."));
      worker.addEventListener("message", receive, whileRunning);
      worker.addEventListener("error", fail, whileRunning);
      signal.addEventListener("abort", cancel, whileRunning);
      worker.postMessage({ question } satisfies ToWorker);
    }).finally(() => {
      clearTimeout(timer);
      finished.abort();
    });
  }
}

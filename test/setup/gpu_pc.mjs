// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// A PC whose ComfyUI, child and worker all compute on simulated CUDA GPUs. It is driven through the tab's routes.

import { execFileSync } from "node:child_process";
import { cpSync, existsSync, readdirSync, readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { root, until } from "../page/harness/cluster.mjs";
import { comfyURL, PC, python, slowdown } from "./household.mjs";

export const scripts = join(root, "comfyui/tests/real/household");
const standIn = join(root, "agent/engine/torch/torchtest/pc.py");
const settingsMilliseconds = 200; // A simulated GPU sees a changed setting within this time.

/** Is like until, but polls less often, because each request starts a process. */
export function poll(what, check, timeout = 180_000 * slowdown) {
  return until(what, async () => (await check()) || sleep(400), timeout);
}

export class GPUPC extends PC {
  deviceFlags = [];
  comfyUIsGPU = 0;
  clientID; // ComfyUI's page sends one with each prompt, and a script may not.

  /** Installs GPUs of pc.py, and the packs for narrow models. gpuPython is from prepare.py. */
  install(gpuPython, models) {
    this.python = gpuPython;
    this.gpu = join(this.folder, "gpu");
    execFileSync(python, [standIn, "create", this.gpu, "linux", ...models]);
    rmSync(join(this.gpu, "bin/python")); // The worker runs in ComfyUI's Python, as it does for a user.
    this.env = {
      HOME: this.home,
      PATH: join(this.gpu, "bin"),
      LANG: "C.UTF-8",
      OMP_NUM_THREADS: "1",
      // glibc would otherwise map and fault in each tensor of a video's size.
      GLIBC_TUNABLES: "glibc.malloc.hugetlb=1",
      MALLOC_MMAP_MAX_: "0",
      MALLOC_TRIM_THRESHOLD_: String(1 << 30),
      MALLOC_ARENA_MAX: "1",
      SIMULATED_GPU: this.gpu,
      DISTORCH_AGENT_THREADS: "1",
      DISTORCH_AGENT_TORCH_EXCLUDE_KERNELS: "all", // Fused kernels need the real driver.
      DISTORCH_KEEP_AWAKE: "false",
      DISTORCH_TEST_RATES: "fixed",
    };
    cpSync(join(scripts, "narrow_models.py"), join(this.comfyUI, "custom_nodes/narrow_models.py"));
  }

  /** Changes settings of pc.py, such as "held_mib=9000". */
  async setGPU(...settings) {
    execFileSync(python, [standIn, "set", this.gpu, ...settings]);
    await sleep(settingsMilliseconds);
  }

  /** Returns the running processes that have memory on a GPU. A role is comfyui, child or worker. */
  listGPUProcesses(gpu = 0) {
    return readdirSync(this.gpu).flatMap((name) => {
      const pid = Number(name.match(/^usage-(\d+)\.json$/)?.[1]);
      const environment = readProcessFile(pid, "environ");
      if (!environment.includes(`SIMULATED_GPU=${this.gpu}\0`)) return [];
      const { gpus, weights } = JSON.parse(readFileSync(join(this.gpu, name), "utf8"));
      let role = readProcessFile(pid, "cmdline").includes("\0-I\0") ? "worker" : "comfyui";
      if (environment.includes("DISTORCH_LOOKAHEAD_CHILD=1")) role = "child";
      return gpus[gpu] ? [{ pid, role, hasWeights: weights > 0 }] : [];
    });
  }

  /** Returns the process of a role if it has memory on a GPU. */
  findGPUProcess(role, gpu = 0) {
    return this.listGPUProcesses(gpu).find((process) => process.role === role);
  }

  findChild() {
    return this.findGPUProcess("child", this.comfyUIsGPU);
  }

  /** Returns the GPU's free memory in MiB. */
  readFreeMemory() {
    return Number(execFileSync(join(this.gpu, "bin/nvidia-smi"), ["--query-gpu=memory.free"], { encoding: "utf8" }));
  }

  /** Sends a request to this PC's ComfyUI, and returns the JSON answer. With a body, it is a POST. */
  call(path, body) {
    const data = body === undefined ? [] : ["--json", JSON.stringify(body)];
    const flags = ["--silent", "--show-error", "--fail-with-body", "--noproxy", "*", "--max-time", "120"];
    try {
      return JSON.parse(this.run("curl", ...flags, ...data, `${comfyURL}/api${path}`) || "null");
    } catch (error) {
      throw new Error(`${path} failed on ${this.name}: ${error.stdout || error.message}`);
    }
  }

  readScreen() {
    return this.call("/distorch/setup").screen;
  }

  /** Waits for a button of the setup screen, and clicks it. */
  async click(label) {
    const find = () => this.readScreen().actions.find((action) => action.label === label);
    const { id } = await poll(`the button "${label}" on ${this.name}`, find);
    this.call("/distorch/setup", { id, value: "" });
  }

  /** Queues prompts, and returns their ids. */
  queue(prompts) {
    return prompts.map((prompt) => this.call("/prompt", { prompt, client_id: this.clientID }).prompt_id);
  }

  /** Waits for the ends of prompts, and returns their files. It throws if one has failed. onPoll runs meanwhile. */
  async awaitFiles(ids, onPoll = () => {}) {
    const files = [];
    for (const id of ids) {
      const { status, outputs } = await poll(`prompt ${id} on ${this.name}`, async () => {
        await onPoll();
        return this.call(`/history/${id}`)[id];
      });
      const [image] = Object.values(outputs).flatMap((output) => output.images ?? []);
      const file = image && join(this.comfyUI, "output", image.subfolder, image.filename);
      if (status.status_str !== "success" || !existsSync(file)) {
        throw new Error(`${this.name} made no image: ${JSON.stringify(status.messages.at(-1)).slice(0, 2000)}`);
      }
      files.push(file);
    }
    return files;
  }
}

/** Returns a file of /proc/PID, or "" if that process has ended. */
function readProcessFile(pid, name) {
  try {
    return readFileSync(`/proc/${pid}/${name}`, "latin1");
  } catch {
    return "";
  }
}

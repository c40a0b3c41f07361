// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Converts between a question and the query in the address's fragment, such as
// v=1&machine=den&gpu=rtx3090*2&ram=64&network=10gbps&model=flux1-dev&steps=20.
// The keys gpu and ram belong to the machine before them. In a question about the running cluster,
// keep=NAME stands for one of its machines.

import type { PlannerGPU, PlannerMachine, PlannerQuestion } from "../../api.gen";
import type { Backend } from "./backend";

export const GiB = 2 ** 30;
export const GB = 1e9;
export const maxMachines = 128;
export const maxGPUs = 64;
export const maxNameLength = 64;

/** The smallest and largest numbers that the form and the address accept. Memory is in GiB, bandwidth in GB/s. */
export const limits = {
  width: [16, 8192],
  height: [16, 8192],
  frames: [1, 4096],
  steps: [1, 10000],
  text_tokens: [1, 65536],
  sink: [0, 256],
  window: [1, 1024],
  ram: [1, 16384],
  memory: [1, 16384],
  tflops: [0.1, 100000],
  bandwidth: [1, 100000],
} as const;

export const requestSizes = ["width", "height", "frames", "steps"] as const;

const version = "1";
const maxAddressLength = 32_000;

/** State is everything that the address holds. */
export interface State {
  question: PlannerQuestion;
  /** The name of the checkpoint that replaces the model. Its header is never in the address. */
  file?: string;
  deployment?: string;
}

export interface Decoded extends State {
  /** The parts of the address that were not understood. */
  ignored: string[];
}

/** Returns the number in text if it is within the limits. */
export function parseNumber(text: string, [min, max]: readonly [number, number], whole = false): number | undefined {
  const value = text.trim() === "" ? Number.NaN : Number(text);
  return value >= min && value <= max && (!whole || Number.isInteger(value)) ? value : undefined;
}

/** Joins neighbours that are equal into pairs of an item and its count. */
export function countRuns(items: string[]): [string, number][] {
  const runs: [string, number][] = [];
  for (const item of items) {
    const last = runs.at(-1);
    if (last?.[0] === item) last[1]++;
    else runs.push([item, 1]);
  }
  return runs;
}

export function existingMachine(backend: Backend, name: string): PlannerMachine | undefined {
  return backend.cluster?.question.machines?.find((machine) => machine.name === name);
}

function encodeGPU(gpu: PlannerGPU): string {
  const figures = [
    `${(gpu.memory_bytes ?? 0) / GiB}GiB`,
    `${gpu.tflops}TFLOPS`,
    `${(gpu.bandwidth_bytes_per_second ?? 0) / GB}GBps`,
  ];
  return gpu.existing || gpu.device || [gpu.name, ...figures].join(",");
}

type Pair = [key: string, value: string | number | undefined];

function encodeMachine(machine: PlannerMachine, backend: Backend): Pair[] {
  const original = machine.existing ? existingMachine(backend, machine.name) : undefined;
  const gpus = machine.gpus.map(encodeGPU);
  const pairs: Pair[] = [[machine.existing ? "keep" : "machine", machine.name]];
  if (gpus.join() !== original?.gpus.map(encodeGPU).join()) {
    for (const [gpu, count] of countRuns(gpus)) pairs.push(["gpu", count > 1 ? `${gpu}*${count}` : gpu]);
  }
  if (machine.ram_bytes !== undefined && machine.ram_bytes !== original?.ram_bytes) {
    pairs.push(["ram", machine.ram_bytes / GiB]);
  }
  return pairs;
}

function encodeMachines(question: PlannerQuestion, backend: Backend): Pair[] {
  const pairsOf = (q?: PlannerQuestion) => (q?.machines ?? []).flatMap((machine) => encodeMachine(machine, backend));
  const pairs = pairsOf(question);
  return question.live && pairs.join() === pairsOf(backend.cluster?.question).join() ? [] : pairs;
}

/** Returns the query for a state. Unlike URLSearchParams, it leaves commas and colons readable. */
export function encode({ question, file, deployment }: State, backend: Backend): string {
  const pairs: Pair[] = [
    ["v", version],
    ["from", question.live ? "cluster" : undefined],
    ["deployment", question.live ? deployment : undefined],
    ...encodeMachines(question, backend),
    ["comfyui", question.comfyui],
    ["network", question.network],
    file
      ? ["file", file]
      : question.cluster_model
        ? ["cluster-model", question.cluster_model]
        : ["model", question.model],
    ["format", question.format],
    ["precision", question.precision],
    ...requestSizes.map((key): Pair => [key, question[key]]),
    ["text_tokens", question.text_tokens],
    ["stream", question.stream ? "yes" : undefined],
    ["sink", question.sink?.toString()],
    ["window", question.window],
    ["negative", question.guidance === undefined ? undefined : question.guidance ? "yes" : "no"],
  ];
  const quote = (value: string) =>
    encodeURIComponent(value)
      .replace(/%2C|%3A/g, decodeURIComponent)
      .replaceAll("%20", "+");
  return pairs
    .filter(([, value]) => value)
    .map(([key, value]) => `${key}=${quote(String(value))}`)
    .join("&");
}

function decodeGPU(text: string, machine: PlannerMachine, backend: Backend): PlannerGPU | undefined {
  if (backend.catalogue.gpus.some(({ id }) => id === text)) return { device: text };
  const own = machine.existing && existingMachine(backend, machine.name)?.gpus.find((gpu) => gpu.existing === text);
  if (own) return own;
  const [, name = "", ...figures] = /^(.+),([^,]+)GiB,([^,]+)TFLOPS,([^,]+)GBps$/.exec(text) ?? [];
  const [memory, tflops, bandwidth] = [limits.memory, limits.tflops, limits.bandwidth].map((range, i) =>
    parseNumber(figures[i] ?? "", range),
  );
  if (!memory || !tflops || !bandwidth || name.length > maxNameLength) return undefined;
  return { name, memory_bytes: Math.round(memory * GiB), tflops, bandwidth_bytes_per_second: bandwidth * GB };
}

/** MachineReader collects machines from the keys machine, keep, gpu and ram. */
class MachineReader {
  private readonly machines: PlannerMachine[] = [];
  private current?: PlannerMachine;

  constructor(
    private readonly backend: Backend,
    private readonly live: boolean,
  ) {}

  /** Applies one pair, and returns whether it was valid. */
  read(key: string, value: string): boolean {
    if (key === "machine" || key === "keep") return this.start(value, key === "keep");
    if (!this.current) return false;
    if (key === "gpu") return this.addGPUs(this.current, value);
    const ram = parseNumber(value, limits.ram);
    if (ram !== undefined) this.current.ram_bytes = Math.round(ram * GiB);
    return ram !== undefined;
  }

  /** Returns the machines. New machines without a GPU are left out and added to ignored. */
  finish(ignored: string[]): PlannerMachine[] {
    return this.machines.flatMap((machine) => {
      if (machine.gpus.length > 0) return machine;
      if (machine.existing) return { ...machine, gpus: existingMachine(this.backend, machine.name)?.gpus ?? [] };
      ignored.push(`machine=${machine.name}`);
      return [];
    });
  }

  private start(name: string, existing: boolean): boolean {
    this.current = undefined;
    if (this.machines.length >= maxMachines || this.machines.some((machine) => machine.name === name)) return false;
    const original = this.live ? existingMachine(this.backend, name) : undefined;
    if (existing ? !original : name === "" || name.length > maxNameLength) return false;
    this.current = { ...(existing ? original : {}), name, gpus: [] };
    this.machines.push(this.current);
    return true;
  }

  private addGPUs(machine: PlannerMachine, value: string): boolean {
    const [, text = value, times = "1"] = /^(.*)\*(\d+)$/.exec(value) ?? [];
    const gpu = decodeGPU(text, machine, this.backend);
    const count = parseNumber(times, [1, maxGPUs - machine.gpus.length]);
    if (!gpu || !count) return false;
    machine.gpus.push(...Array.from({ length: count }, () => gpu));
    return true;
  }
}

/** Applies one pair that does not describe a machine, and returns whether it was valid. */
function readSetting(state: State, key: string, value: string, { catalogue, cluster }: Backend): boolean {
  const { question } = state;
  const choose = (field: "network" | "model" | "cluster_model" | "format" | "precision", choices: { id: string }[]) => {
    const known = choices.some(({ id }) => id === value);
    if (known) question[field] = value;
    return known;
  };
  switch (key) {
    case "v":
      return value === version;
    case "from":
      return value === "cluster" && question.live === true;
    case "deployment":
      state.deployment = value;
      return question.live === true;
    case "comfyui":
      question.comfyui = value;
      return true;
    case "file":
      state.file = value;
      return value !== "";
    case "network":
    case "model":
    case "format":
    case "precision":
      return choose(key, catalogue[`${key}s`]);
    case "cluster-model":
      return choose("cluster_model", cluster?.models ?? []);
    case "negative":
      if (value !== "yes" && value !== "no") return false;
      question.guidance = value === "yes";
      return true;
    case "stream":
      question.stream = value === "yes";
      return question.stream;
    case "sink":
    case "window":
    case "width":
    case "height":
    case "frames":
    case "text_tokens":
    case "steps": {
      const size = parseNumber(value, limits[key], true);
      if (size !== undefined) question[key] = size;
      return size !== undefined;
    }
    default:
      return false;
  }
}

/** Returns the state in a query. The running cluster or the first example supplies what the query lacks. */
export function decode(query: URLSearchParams, backend: Backend): Decoded {
  const live = backend.cluster !== undefined && (query.get("from") === "cluster" || !query.has("machine"));
  const start = (live ? backend.cluster?.question : backend.catalogue.examples[0]?.question) ?? {};
  const hasRequest = ["v", "model", "cluster-model", "file"].some((key) => query.has(key));
  const state: Decoded = { question: hasRequest ? (live ? { live } : {}) : { ...start }, ignored: [] };
  const reader = new MachineReader(backend, live);
  let length = 0;
  for (const [key, value] of query) {
    length += key.length + value.length + 2;
    if (length > maxAddressLength) {
      state.ignored.push(`everything after ${maxAddressLength} characters`);
      break;
    }
    const isMachine = ["machine", "keep", "gpu", "ram"].includes(key);
    if (!(isMachine ? reader.read(key, value) : readSetting(state, key, value, backend))) {
      state.ignored.push(`${key}=${value}`);
    }
  }
  const machines = reader.finish(state.ignored);
  state.question.machines = machines.length > 0 ? machines : start.machines;
  const { comfyui } = state.question;
  if (comfyui !== undefined && !state.question.machines?.some(({ name }) => name === comfyui)) {
    if (query.has("comfyui")) state.ignored.push(`comfyui=${comfyui}`);
    state.question.comfyui = undefined;
  }
  return state;
}

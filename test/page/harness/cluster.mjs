// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Starts real coordinators and agents on loopback. The agents have simulated GPUs that are about as
// small as the built-in demo model, so that it fills them.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdirSync, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

export const root = resolve(import.meta.dirname, "../../..");
export const demoPrompt = "large red circle on blue";

const names = ["studio", "den", "attic"];
const gpuSizes = ["24MiB", "16MiB", "12MiB"];
const ownEnvironment = Object.fromEntries(Object.entries(process.env).filter(([key]) => !key.startsWith("DISTORCH_")));
const running = new Set();

process.on("exit", () => {
  for (const child of running) child.kill("SIGKILL");
});
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));

/** Polls until check returns a true value, and returns that value. */
export async function until(what, check, timeout = 120_000) {
  for (const deadline = Date.now() + timeout; Date.now() < deadline; await sleep(100)) {
    const value = await check();
    if (value) return value;
  }
  throw new Error(`timed out after ${timeout / 1000} s waiting for ${what}`);
}

// These ports are below those of outgoing connections, which could take one during a restart.
const ports = { first: 11_000, end: 27_000, blockSize: 250 };
let ownBlock;
let portsTried = 0;

/** Returns a server that listens on a port, or undefined if the port is taken. */
function listenOn(port) {
  const server = createServer().listen(port, "127.0.0.1");
  return once(server, "listening").then(
    () => server,
    () => undefined,
  );
}

/** Reserves a block of ports against other test files by keeping its first port open, and returns that port. */
async function reserveBlock() {
  for (let port = ports.first; port < ports.end; port += ports.blockSize) {
    if ((await listenOn(port))?.unref()) return port;
  }
  throw new Error(`no block of ports from ${ports.first} to ${ports.end - 1} is free`);
}

/** Returns a free address that no other test file will use. */
export async function freeAddress() {
  ownBlock ??= reserveBlock();
  const first = (await ownBlock) + 1;
  for (let tries = 1; tries < ports.blockSize; tries++) {
    const port = first + (portsTried++ % (ports.blockSize - 1));
    const server = await listenOn(port);
    if (!server) continue;
    await new Promise((done) => server.close(done));
    return `127.0.0.1:${port}`;
  }
  throw new Error(`no port from ${first} to ${first + ports.blockSize - 2} is free`);
}

/** Returns the name of the machine with an index: studio, den, attic, pc-04, ... */
export function machineName(index) {
  return names[index] ?? `pc-${String(index + 1).padStart(2, "0")}`;
}

export class Cluster {
  #processes = new Map(); // by name: { child, args, env }
  #token;

  /**
   * Starts a coordinator and agents. The binary is DISTORCH_BIN or bin/distorch. The coordinator
   * gets coordinatorArgs and coordinatorEnv too.
   */
  static async start({ machines = 3, binary, coordinatorArgs = [], coordinatorEnv = {} } = {}) {
    const cluster = new Cluster(binary ?? process.env.DISTORCH_BIN ?? join(root, "bin/distorch"));
    try {
      await cluster.#startCoordinator(coordinatorArgs, coordinatorEnv);
      for (let first = 0; first < machines; first += 4) {
        const count = Math.min(4, machines - first);
        await Promise.all(Array.from({ length: count }, (_, i) => cluster.addMachine(first + i)));
      }
    } catch (error) {
      await cluster.stop();
      throw error;
    }
    return cluster;
  }

  constructor(binary) {
    this.binary = resolve(binary);
    this.dir = mkdtempSync(join(tmpdir(), "distorch-page-"));
    this.models = join(this.dir, "models");
    mkdirSync(this.models);
    this.env = { ...ownEnvironment, DISTORCH_TEST_RATES: "fixed", DISTORCH_DATA_DIR: join(this.dir, "coordinator") };
  }

  /** Runs a command as the operator, and returns its standard output. */
  async command(...args) {
    const options = { env: this.env, cwd: this.dir, timeout: 180_000, maxBuffer: 64 << 20 };
    return (await promisify(execFile)(this.binary, args, options)).stdout;
  }

  /** Starts an agent and waits until it is registered. token replaces the cluster's own join token. */
  async addMachine(index, { name = machineName(index), token, devices, models = this.models } = {}) {
    const tokenFile = join(this.dir, `agent-${index}.token`);
    writeFileSync(tokenFile, token ?? (await this.#joinToken()), { mode: 0o600 });
    const dataDir = join(this.dir, `agent-${index}`);
    const gpus = devices ?? [`sim:0 memory=${gpuSizes[index % gpuSizes.length]} h2d=400MB/s threads=1`];
    const args = ["agent", "--name", name, "--join-file", tokenFile, "--listen", await freeAddress()];
    args.push("--threads", "1", "--memory", "256MiB", "--models", models, "--device", "cpu off");
    await this.#start(name, [...args, ...gpus.flatMap((gpu) => ["--device", gpu])], { DISTORCH_DATA_DIR: dataDir });
  }

  /** Deploys the demo model. Without further arguments, up to three machines get a share of its blocks. */
  async deploy(name = "demo", ...args) {
    const present = names.filter((machine) => this.#processes.has(machine));
    const pins = present.flatMap((machine) => ["--pin", `${machine}=${6 / present.length}`]);
    const workload = ["--model", "distorch_demo", "--workload", "128x128,tokens=5"];
    await this.command("deploy", name, ...workload, "--wait", ...(args.length > 0 ? args : pins));
  }

  /** Generates one image, and returns the command's JSON. */
  async run(name = "demo", ...args) {
    return JSON.parse(await this.command("run", name, "--prompt", demoPrompt, "-o", "json", ...args));
  }

  /** Starts a long image in the background. kill("run") or stop ends it. */
  startRun(name = "demo", ...args) {
    const prompt = ["--prompt", demoPrompt, "-o", "json"];
    this.#spawn("run", ["run", name, ...prompt, ...(args.length > 0 ? args : ["--steps", "60", "--count", "50"])], {});
  }

  /** Streams the demo in the background. */
  startStream(...args) {
    this.#spawn(`stream-${this.#processes.size}`, ["stream", "--model", "stream-demo", ...args], {});
  }

  /** Starts `distorch open --print`, and returns its one-time link. The proxy runs until stop. */
  async link(...args) {
    const child = this.#spawn(`open-${this.#processes.size}`, ["open", "--print", ...args], {}, "pipe");
    for await (const line of createInterface({ input: child.stdout })) return line.trim();
    throw new Error(`distorch open printed no link:\n${this.log(`open-${this.#processes.size - 1}`)}`);
  }

  /** Ends a process. Its name is "coordinator", "run" or a machine's name. */
  async kill(name, signal = "SIGKILL") {
    const { child } = this.#processes.get(name);
    if (!running.has(child)) return;
    child.kill(signal);
    await once(child, "exit");
  }

  /** Starts a process again with its data directory and addresses, optionally from another binary. */
  async restart(name, binary = this.binary) {
    await this.kill(name);
    const { args, env } = this.#processes.get(name);
    this.binary = binary;
    await this.#start(name, args.slice(0, args.indexOf("--ready-file")), env);
  }

  pid(name) {
    return this.#processes.get(name).child.pid;
  }

  log(name) {
    return readFileSync(this.#file(name, "log"), "utf8");
  }

  async stop() {
    await Promise.all([...this.#processes.keys()].map((name) => this.kill(name)));
    rmSync(this.dir, { recursive: true, force: true });
  }

  async #startCoordinator(args, env) {
    this.address = await freeAddress();
    this.env.DISTORCH_CLIENT_COORDINATOR = this.address;
    const listen = [
      "--listen",
      this.address,
      "--etcd-listen",
      await freeAddress(),
      "--etcd-peer-listen",
      await freeAddress(),
    ];
    await this.#start("coordinator", ["coordinator", ...listen, "--no-mdns", ...args], env);
  }

  #joinToken() {
    this.#token ??= this.command("token", "create", "--uses", "100", "-o", "json").then((out) => JSON.parse(out).token);
    return this.#token;
  }

  #file(name, extension) {
    return join(this.dir, `${encodeURIComponent(name)}.${extension}`);
  }

  #spawn(name, args, env, stdout) {
    const log = openSync(this.#file(name, "log"), "a");
    const settings = { ...this.env, DISTORCH_HEALTH_LISTEN: "127.0.0.1:0", ...env };
    const child = spawn(this.binary, args, { env: settings, cwd: this.dir, stdio: ["ignore", stdout ?? log, log] });
    running.add(child);
    child.on("exit", () => running.delete(child));
    this.#processes.set(name, { child, args, env });
    return child;
  }

  async #start(name, args, env) {
    const ready = this.#file(name, "ready");
    rmSync(ready, { force: true });
    const child = this.#spawn(name, [...args, "--ready-file", ready], env);
    await until(`${name} to start`, () => {
      if (!running.has(child)) throw new Error(`${name} exited:\n${this.log(name)}`);
      return existsSync(ready);
    });
  }
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// PCs as Linux namespaces on one cable. Each has its own host name, home folder, browser and ComfyUI.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, openSync, readdirSync, readFileSync, realpathSync, statSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { findChromium, launch } from "../page/harness/browser.mjs";
import { root, until } from "../page/harness/cluster.mjs";

export const comfyURL = "http://127.0.0.1:8188";
const venv = realpathSync(join(root, ".cache/comfyui-venv"));
export const python = join(venv, "bin/python");
const nsenter = execFileSync("sh", ["-c", "command -v nsenter"], { encoding: "utf8" }).trim();

/** Multiplies the waiting times of the GPUs, and the default timeouts, on a slow or busy machine. */
export const slowdown = Number(process.env.SLOWDOWN || 1);

export class PC {
  python = python;
  deviceFlags = ["--cpu"];
  #holder; // keeps the namespaces until its input closes
  #programs = new Set();
  #browser;
  #starts = 0;
  #screenshots = 0;
  clicks = 0;

  static async create(name, folder) {
    const pc = new this(name, join(folder, name));
    const script = 'hostname "$0" && ip link set lo up && echo && exec cat';
    pc.#holder = spawn("unshare", ["--net", "--uts", "sh", "-c", script, name], { stdio: ["pipe", "pipe", "inherit"] });
    const [first] = await Promise.race([once(pc.#holder.stdout, "data"), once(pc.#holder, "exit")]);
    if (!Buffer.isBuffer(first)) throw new Error("cannot create a network namespace; run this test as root on Linux");
    return pc;
  }

  constructor(name, folder) {
    Object.assign(this, { name, folder, home: join(folder, "home"), comfyUI: join(folder, "ComfyUI") });
    this.env = {
      HOME: this.home,
      PATH: join(folder, "bin"), // without Go, Python or distorch
      LANG: "C.UTF-8",
      OMP_NUM_THREADS: "1",
      PYTHONPYCACHEPREFIX: join(venv, "bytecode"),
      DISTORCH_AGENT_ENGINE: "torch", // PyTorch's CPU takes the place of a GPU
      DISTORCH_AGENT_THREADS: "1",
    };
    process.on("exit", () => {
      for (const child of this.#programs) child.kill("SIGKILL");
    });
    for (const made of [this.home, this.env.PATH]) mkdirSync(made, { recursive: true });
  }

  get #enter() {
    return ["--target", String(this.#holder.pid), "--net", "--uts"];
  }

  /** Runs one of the test's own tools on the PC, and returns its output. */
  run(...command) {
    return execFileSync(nsenter, [...this.#enter, ...command], { encoding: "utf8", maxBuffer: 1 << 26 });
  }

  connectTo(other, itsInterface = "eth0") {
    this.run(
      "ip",
      "link",
      "add",
      "eth0",
      "type",
      "veth",
      "peer",
      "name",
      itsInterface,
      "netns",
      String(other.#holder.pid),
    );
  }

  setAddress(host) {
    this.address = `192.168.77.${host}`;
    this.run("ip", "address", "flush", "dev", "eth0");
    this.run("ip", "address", "add", `${this.address}/24`, "dev", "eth0");
    this.run("ip", "link", "set", "eth0", "up");
    this.run("ip", "route", "replace", "default", "via", "192.168.77.1");
  }

  /** Returns the addresses of the TCP listeners and UDP sockets that do not belong to the browser. */
  listListeners() {
    const lines = this.run("ss", "--no-header", "-lntup").split("\n");
    return lines.filter((line) => line && !line.includes('"chrom')).map((line) => line.split(/\s+/)[4]);
  }

  /** Returns the listeners that another PC could reach. */
  listNetworkListeners() {
    return this.listListeners().filter((address) => !/^(127\.|\[::1\]:)/.test(address));
  }

  listHomeFiles() {
    const isFile = (name) => statSync(join(this.home, name), { throwIfNoEntry: false })?.isDirectory() === false;
    return readdirSync(this.home, { recursive: true }).filter(isFile); // a temporary file may be gone already
  }

  /** Starts a program as the PC's user, and returns its process. */
  spawn(command, stdio) {
    const child = spawn(nsenter, [...this.#enter, ...command], { env: this.env, cwd: this.home, stdio });
    this.#programs.add(child);
    child.on("exit", () => this.#programs.delete(child));
    return child;
  }

  /** Starts a program as the PC's user, and returns the first match of a pattern in its output. */
  async start(command, pattern) {
    this.log = join(this.folder, `${++this.#starts}.log`);
    const out = openSync(this.log, "w");
    const child = this.spawn(command, ["ignore", out, out]);
    return until(`${command[0]} on ${this.name}`, () => {
      if (!this.#programs.has(child)) throw new Error(`${command[0]} ended on ${this.name}:\n${this.readLog()}`);
      return this.readLog().match(pattern)?.[0];
    });
  }

  /** Returns the shell command that runs its arguments on the PC. */
  get enterCommand() {
    return `nsenter ${this.#enter.join(" ")}`;
  }

  readLog() {
    return readFileSync(this.log, "utf8");
  }

  /** Unpacks an archive as ComfyUI's Manager does, which drops the executable bits. */
  unpack(archive) {
    execFileSync(python, ["-m", "zipfile", "--extract", archive, join(this.comfyUI, "custom_nodes")]);
    this.writeSettings();
  }

  /** Stores the settings that keep ComfyUI's tutorial and minimap off the page. */
  writeSettings() {
    mkdirSync(join(this.comfyUI, "user/default"), { recursive: true });
    const settings = { "Comfy.TutorialCompleted": true, "Comfy.Minimap.Visible": false };
    writeFileSync(join(this.comfyUI, "user/default/comfy.settings.json"), JSON.stringify(settings));
  }

  startComfyUI(checkout, port = 8188) {
    const flags = ["--offline", "--listen", "0.0.0.0", "--database-url", "sqlite:///:memory:"];
    flags.push(...this.deviceFlags);
    return this.start(
      [this.python, join(checkout, "main.py"), ...flags, "--port", String(port), "--base-directory", this.comfyUI],
      /To see the GUI/,
    );
  }

  async open(url) {
    const wrapper = join(this.folder, "browser");
    const script = `#!/bin/sh\nexec ${nsenter} ${this.#enter.join(" ")} '${findChromium()}' "$@"\n`;
    writeFileSync(wrapper, script, { mode: 0o700 });
    this.#browser ??= await launch(wrapper);
    this.page = await this.#browser.newPage({ viewport: { width: 1280, height: 1000 }, reducedMotion: "reduce" });
    this.page.setDefaultTimeout(120_000 * slowdown);
    await this.page.route(
      (address) => address.hostname !== new URL(url).hostname,
      (route) => route.abort(),
    );
    await this.page.goto(url);
  }

  saveScreenshot(name) {
    return this.page.screenshot({
      path: join(this.folder, `${String(++this.#screenshots).padStart(2, "0")}-${name}.png`),
    });
  }

  /** Kills the programs that the user has started. Those that distorch has started must end by themselves. */
  async switchOff() {
    await this.#browser?.close();
    this.#browser = this.page = undefined;
    await Promise.all([...this.#programs].map((child) => child.kill("SIGKILL") && once(child, "exit")));
    await until(`the last listener of ${this.name} to close`, () => this.listListeners().length === 0);
  }

  async destroy() {
    if (this.page && !this.page.isClosed()) await this.saveScreenshot("last");
    await this.switchOff().finally(() => this.#holder.stdin.end());
  }
}

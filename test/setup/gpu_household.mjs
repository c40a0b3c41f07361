// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Two paired PCs with simulated GPUs. den has all models and the queue. attic has only SDXL, and runs a guest.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { cpSync, existsSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join, relative } from "node:path";
import { GPUPC, poll, scripts } from "./gpu_pc.mjs";
import { python, slowdown } from "./household.mjs";

const marker = ".household"; // Only a folder with this file is emptied.
const notCopied = /^(\..*|models|input|output|temp|user|custom_nodes|tests.*|venv|extra_model_paths\.yaml)$/;

// A step takes 0.3 s, 0.3 s and 1.9 s with these waits. That is more than its CPU time on either PC.
const templates = {
  sdxl: { name: "sdxl_simple_example", tokenMicroseconds: 36 },
  klein: { name: "image_flux2_klein_text_to_image", tokenMicroseconds: 16 },
  wan: { name: "video_wan2_2_5B_ti2v", tokenMicroseconds: 35 },
};

/** Runs a Python script of the household, and returns its output. */
export function runScript(name, ...args) {
  const options = { encoding: "utf8", stdio: ["ignore", "pipe", "inherit"] };
  return execFileSync(name === "prepare.py" ? "python3" : python, [join(scripts, name), ...args], options);
}

/** Sets a node's number of steps. A refiner keeps its share of them. */
function shorten(inputs, steps) {
  if (!inputs.steps) return;
  for (const name of ["start_at_step", "end_at_step"].filter((name) => inputs[name] < inputs.steps)) {
    inputs[name] = Math.floor((inputs[name] * steps) / inputs.steps);
  }
  inputs.steps = steps;
}

export class Household {
  #converted = new Map();
  #seed = 0;
  #allPCs = [];
  pcs = [];

  /** folder gets all state and logs. helper is the name of the GPU that samples ahead. */
  constructor(folder, helper = "attic") {
    Object.assign(this, { folder, helper, checkout: join(folder, "checkout") });
  }

  /**
   * Writes the files that all PCs need: ComfyUI, its Python, the templates and the models.
   * secondVenv optionally names another Python environment for attic, and packs a folder of node packs for every PC.
   */
  prepare(comfyUI, archive, secondVenv, packs) {
    this.#emptyFolder();
    this.source = comfyUI;
    this.archive = archive;
    this.packs = packs;
    this.#copyComfyUI();
    this.atticsVenv = secondVenv ? "second-venv" : "venv";
    runScript("prepare.py", this.checkout, this.folder, ...(secondVenv ? [secondVenv] : []));
    runScript("model_files.py", this.checkout, join(this.folder, "models"));
  }

  /** Returns a new PC that has GPUs of pc.py and the other node packs, but not distorch. destroy ends it. */
  async createBarePC(name, models = ["rtx3060"]) {
    const pc = await GPUPC.create(name, this.folder);
    this.#allPCs.push(pc);
    pc.install(join(this.folder, name === "attic" ? this.atticsVenv : "venv", "bin/python"), models);
    if (this.packs) cpSync(this.packs, join(pc.comfyUI, "custom_nodes"), { recursive: true });
    return pc;
  }

  /** Is like createBarePC, but the PC also has distorch's archive. */
  async createPC(name, models = undefined) {
    const pc = await this.createBarePC(name, models);
    pc.unpack(this.archive);
    return pc;
  }

  /** Copies all models to a PC, or those of one folder. */
  addModels(pc, folder = "") {
    cpSync(join(this.folder, "models", folder), join(pc.comfyUI, "models", folder), { recursive: true });
  }

  /** Starts the ComfyUIs of den and attic, and pairs them. attic allows den's jobs. */
  async pair() {
    for (const name of ["den", "attic"]) {
      this[name] = await this.createPC(name);
      this.pcs.push(this[name]);
    }
    const { den, attic } = this;
    den.connectTo(attic);
    den.setAddress(10);
    attic.setAddress(11);
    this.addModels(den);
    this.addModels(attic, "checkpoints");
    await Promise.all(this.pcs.map((pc) => pc.startComfyUI(this.checkout)));
    await this.#makeImageOnAttic();
    await den.click("Add a PC");
    await attic.click("Share this GPU");
    for (const pc of this.pcs) await pc.click("The digits match");
    await attic.click("Allow ComfyUI jobs");
    await this.awaitReady();
    this.keepSingleImagesHere();
  }

  /** The narrow models' speeds are not those of a forecast, so only the menu or a lack of memory moves a single image. */
  keepSingleImagesHere() {
    assert.equal(this.den.call("/settings/distorch.route"), "automatic", "a new setup must get Automatic");
    this.den.call("/settings", { "distorch.shareSingleImages": false });
  }

  /** Leaves weights on attic's GPU. After the pairing, a prompt of its own would pause attic for two minutes. */
  async #makeImageOnAttic() {
    await this.attic.awaitFiles(this.attic.queue(this.makePrompts("sdxl", 1, 2)));
  }

  /** Switches PCs off, and on again. edit gets a function that replaces text in a file of a fresh copy of ComfyUI. */
  async restart(pcs, edit) {
    await Promise.all(pcs.map((pc) => pc.switchOff()));
    this.#copyComfyUI();
    edit?.((name, pattern, replacement) => {
      const source = readFileSync(join(this.checkout, name), "utf8");
      assert.match(source, pattern, `this ComfyUI's ${name} differs; update the scene`);
      writeFileSync(join(this.checkout, name), source.replace(pattern, replacement));
    });
    await Promise.all(pcs.map((pc) => pc.startComfyUI(this.checkout)));
  }

  async destroy() {
    await Promise.all(this.#allPCs.map((pc) => pc.destroy()));
  }

  #emptyFolder() {
    if (existsSync(this.folder) && readdirSync(this.folder).length && !existsSync(join(this.folder, marker))) {
      throw new Error(`${this.folder} has other files; name a new folder with KEEP`);
    }
    rmSync(this.folder, { recursive: true, force: true });
    mkdirSync(this.folder, { recursive: true });
    writeFileSync(join(this.folder, marker), "");
  }

  /** Copies ComfyUI's source. Scenes change the copy, and Python writes its bytecode there. */
  #copyComfyUI() {
    const filter = (path) => !notCopied.test(relative(this.source, path));
    cpSync(this.source, this.checkout, { recursive: true, dereference: true, preserveTimestamps: true, filter });
  }

  /** Returns what den's tab shows: the setup screen and the sidebar. */
  readTab() {
    return { screen: this.den.readScreen(), ...this.den.call("/distorch/sidebar") };
  }

  awaitReady() {
    return poll('"Your PCs are ready"', () => this.den.readScreen().title === "Your PCs are ready");
  }

  /** Gives all GPUs the speed for a template. */
  setSpeed(template) {
    const microseconds = Math.round(templates[template].tokenMicroseconds * slowdown);
    return Promise.all(this.pcs.map((pc) => pc.setGPU(`token_microseconds=${microseconds}`)));
  }

  /**
   * Gives both GPUs the speed for a template, and has the helper copy and load its models. It undoes earlier failures.
   * findWorker returns the process of the helper's child or guest, if it has opened its GPU.
   */
  async warmUp(template, findWorker = () => this.attic.findChild()) {
    const { den } = this;
    await this.setSpeed(template);
    den.call("/distorch/retry", {});
    // Only a queue starts a worker for a workflow that the helper has run before.
    await this.runQueue(this.makePrompts(template, findWorker() ? 1 : 3, 4));
    await poll(`a worker, and the workflow's models on ${this.helper}`, () => {
      const { warm_pcs, prompts, note } = den.call("/distorch/sidebar").lookahead ?? {};
      return findWorker() && warm_pcs?.includes(this.helper) && !prompts.length && !note.includes("loading");
    });
  }

  /** Returns prompts of an official template, each with new seeds. With steps, they are shorter than the template. */
  makePrompts(template, count, steps) {
    if (!this.#converted.has(template)) {
      const nodesFile = join(this.den.folder, "object_info.json");
      writeFileSync(nodesFile, JSON.stringify(this.den.call("/object_info")));
      const files = [join(this.folder, "templates"), templates[template].name, nodesFile];
      this.#converted.set(template, JSON.parse(runScript("convert.py", ...files)));
    }
    return Array.from({ length: count }, () => {
      const { prompt, seedInputs } = structuredClone(this.#converted.get(template));
      for (const [node, input] of seedInputs) prompt[node].inputs[input] = ++this.#seed;
      for (const { inputs } of steps ? Object.values(prompt) : []) shorten(inputs, steps);
      return prompt;
    });
  }

  /**
   * Runs prompts on den, and returns the result of each, den's log, and each state of the tab meanwhile.
   * onTab gets these states as they appear. It throws if ComfyUI does not make every image, or if den is paused.
   */
  async runQueue(prompts, onTab = () => {}) {
    const { den } = this;
    const logStart = den.readLog().length;
    const tabs = [];
    const watch = async () => {
      tabs.push(this.readTab());
      await onTab(tabs.at(-1));
    };
    const ids = den.queue(prompts);
    const files = await den.awaitFiles(ids, watch);
    const splitLog = () => den.readLog().slice(logStart).split("Prompt executed in");
    await poll("the log's last line", () => splitLog().length > ids.length);
    await watch();
    for (const { screen, machines = [] } of tabs) {
      assert.notEqual(screen.state, "paused", `den's setup screen says: ${screen.text}`);
      assert.doesNotMatch(JSON.stringify(machines.filter((pc) => pc.local)), /paused/i);
    }
    const logs = splitLog();
    const isServed = (i) => logs[i].includes(`this prompt was sampled ahead on ${this.helper}`);
    const results = ids.map((id, i) => ({ id, prompt: prompts[i], file: files[i], isServed: isServed(i) }));
    return { results, log: logs.join("Prompt executed in"), tabs };
  }
}

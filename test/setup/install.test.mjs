// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Each way of installing the node pack or ComfyUI, up to a queue that a second PC serves. `make test-install` runs it.
// The tests press the tab's buttons, and run the commands that it shows. All paths have spaces and Chinese characters.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { cpSync, mkdirSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { pathToFileURL } from "node:url";
import { root } from "../page/harness/cluster.mjs";
import { cloneTree, publishTree, run, shareGo } from "./clone.mjs";
import { GPUPC, poll, scripts } from "./gpu_pc.mjs";
import { python } from "./household.mjs";
import { Internet, provideWheels } from "./internet.mjs";
import { click, installSlowSteps, makeWorkflow, modelFile, openSetupPage, see } from "./steps.mjs";

const checkout = process.env.COMFYUI_DIR;
let seed = 0;

/** Returns den, whose ComfyUI has a model but not distorch, and attic, which has the archive. Both compute on the CPU. */
async function createPCs(t, name) {
  const folder = join(root, ".cache/setup/我的 安装", name);
  rmSync(folder, { recursive: true, force: true });
  const den = await GPUPC.create("den", folder);
  const attic = await GPUPC.create("attic", folder);
  t.after(() => Promise.all([den.destroy(), attic.destroy()]));
  den.connectTo(attic);
  den.setAddress(10);
  attic.setAddress(11);
  for (const pc of [den, attic]) {
    pc.deviceFlags = ["--cpu"];
    pc.env.DISTORCH_TEST_RATES = "fixed";
    installSlowSteps(pc);
  }
  cpSync(join(root, "demo/demo.safetensors"), join(den.comfyUI, "models/diffusion_models", modelFile));
  attic.unpack(pack(attic));
  return [den, attic];
}

/** Packs bin/distorch into the PC's folder, and returns the path of the pack archive. */
function pack(pc, ...settings) {
  const make = ["make", "--silent", "--no-print-directory"];
  return run([...make, "pack-archive", "PROGRAM=bin/distorch", `OUT=${pc.folder}`, ...settings]);
}

/** Waits until the tab shows a text, and returns the command in that text. */
async function readAdvice(pc, pattern) {
  const advice = await poll(`${pattern} in the tab`, () => {
    const { text, problems } = pc.readScreen();
    return [text, ...(problems ?? []).map(({ what, fix }) => `${what} ${fix}`)].find((line) => pattern.test(line));
  });
  return advice.split("`")[1];
}

function makeImages(pc, count, makePrompt = makeWorkflow) {
  const prompts = Array.from({ length: count }, makePrompt);
  for (const prompt of prompts) Object.assign(prompt[6].inputs, { seed: ++seed, steps: 4 });
  return pc.awaitFiles(pc.queue(prompts));
}

/** Presses a button that builds the program, makes an image meanwhile, and waits for the build's end. */
async function build(pc, label) {
  await pc.click(label);
  await makeImages(pc, 1);
  await poll("the build", () => !pc.readScreen().actions.some(({ id }) => id === "pack-cancel-build"), 1_200_000);
  assert.doesNotMatch(JSON.stringify(pc.readScreen()), /"pack-build"/);
}

async function pair(den, attic) {
  await attic.startComfyUI(checkout);
  await den.click("Add a PC");
  await attic.click("Share this GPU");
  for (const pc of [den, attic]) await pc.click("The digits match");
  await attic.click("Allow ComfyUI jobs");
}

/** Runs a queue, and returns the number of its prompts that attic has sampled. */
async function countServed(den, count, makePrompt) {
  const logLength = den.readLog().length;
  await makeImages(den, count, makePrompt);
  return den.readLog().slice(logLength).split("this prompt was sampled ahead on attic").length - 1;
}

/** Runs queues until attic has served a prompt. On a slow machine, a queue can end before attic has the model. */
async function serveQueue(t, den, makePrompt = makeWorkflow) {
  await poll('"Your PCs are ready"', () => den.readScreen().title === "Your PCs are ready", 600_000);
  den.call("/settings", { "distorch.shareSingleImages": false });
  const served = await poll("attic to serve a prompt", () => countServed(den, 6, makePrompt)).catch((cause) => {
    throw new Error(`${cause.message}; the tab says: ${den.call("/distorch/sidebar").lookahead.note}`, { cause });
  });
  assert.doesNotMatch(den.readLog().split("To see the GUI")[1], /Traceback/);
  assert.doesNotMatch(JSON.stringify(den.readScreen()), /is outdated|was updated|Python package/);
  t.diagnostic(`attic served ${served} of 6 prompts`);
}

/** Gives a PC its own Python environment, which reads the packages of the shared one. */
function createEnvironment(pc) {
  const findPackages = (program) => run([program, "-c", "import site; print(site.getsitepackages()[0])"]);
  run([python, "-m", "venv", "--without-pip", join(pc.folder, "venv")]);
  pc.python = join(pc.folder, "venv/bin/python");
  const line = `import site; site.addsitedir(${JSON.stringify(findPackages(python))})\n`;
  writeFileSync(join(findPackages(pc.python), "shared.pth"), line);
}

/** Installs a node pack as ComfyUI's Manager does, and returns its folder. Its node changes a model's predictions. */
function installRegistryPack(pc, id, version) {
  const folder = join(pc.comfyUI, "custom_nodes", id);
  mkdirSync(folder);
  cpSync(join(scripts, "damped_model.py"), join(folder, "__init__.py"));
  writeFileSync(join(folder, "pyproject.toml"), `[project]\nname = "${id}"\nversion = "${version}"\n`);
  writeFileSync(join(folder, ".tracking"), "__init__.py\npyproject.toml\n");
  return folder;
}

function makeDampedWorkflow() {
  const nodes = makeWorkflow();
  nodes.damped = { class_type: "DampModel", inputs: { model: nodes[6].inputs.model } };
  nodes[6].inputs.model = ["damped", 0];
  return nodes;
}

test("the archive", async (t) => {
  const [den, attic] = await createPCs(t, "archive");
  den.unpack(pack(den));
  await den.startComfyUI(checkout);
  await pair(den, attic);
  await serveQueue(t, den);
});

test("the Registry's pack with the wheel from a local folder", async (t) => {
  const [den, attic] = await createPCs(t, "wheel");
  const name = `test-${randomUUID()}`;
  Object.assign(den.env, { PIP_NO_INDEX: "1", PIP_FIND_LINKS: pathToFileURL(den.folder).href });
  const install = (requirement) => run([den.python, "-m", "pip", "install", requirement], { env: den.env });
  createEnvironment(den);
  pack(den, `WHEEL_NAME=${name}`, "VERSION=99.0.0");
  pack(den, `WHEEL_NAME=${name}`);
  den.unpack(join(den.folder, "distorch-comfyui-registry.zip"));
  await den.startComfyUI(checkout);
  await readAdvice(den, /is not installed/);

  // ComfyUI-Manager also passes each line to pip by itself.
  const requirements = readFileSync(join(den.comfyUI, "custom_nodes/distorch/requirements.txt"), "utf8");
  for (const line of requirements.trim().split("\n")) install(line);
  assert.equal(den.readScreen().state, "new");

  install(`${name}==99.0.0`);
  const command = await readAdvice(den, /is version 99\.0\.0, but this node pack needs/);
  await makeImages(den, 1);
  run(["/bin/sh", "-c", command], { env: den.env });
  await pair(den, attic);
  await serveQueue(t, den);
});

test("a clone from a git URL, and its update", async (t) => {
  const [den, attic] = await createPCs(t, "clone");
  const origin = join(den.folder, "origin.git");
  const clone = join(den.comfyUI, "custom_nodes/distorch");
  const addTool = (name) => symlinkSync(run(["sh", "-c", `command -v ${name}`]), join(den.env.PATH, name));
  Object.assign(den.env, shareGo()); // den has only git.
  const terminal = { env: { ...process.env, PATH: den.env.PATH }, cwd: join(den.comfyUI, "custom_nodes") };
  publishTree(origin);
  addTool("git");
  cloneTree(origin, terminal);
  await den.startComfyUI(checkout);
  await build(den, "Set up distorch");
  await pair(den, attic);

  publishTree(origin);
  run(["git", "-C", clone, "pull", "--quiet"], terminal);
  await den.switchOff();
  await den.startComfyUI(checkout);
  await build(den, "Update distorch");
  await serveQueue(t, den);
  const copy = den.listHomeFiles().find((name) => name.endsWith("/distorch"));
  const commit = run(["git", "-C", clone, "rev-parse", "--short=12", "HEAD"]);
  assert.match(run([join(den.home, copy), "version"], { env: den.env }), new RegExp(`\\+${commit}\\n`));
  assert.equal(run(["git", "-C", clone, "status", "--porcelain"]), "", "a changed clone could block the next pull");
});

test("a PC without ComfyUI gets one with a click, and a node pack with its owner's consent", async (t) => {
  const [den, attic] = await createPCs(t, "own-comfyui");
  rmSync(attic.comfyUI, { recursive: true });
  rmSync(join(den.comfyUI, "custom_nodes/slow_steps.py")); // A guest without it would run another model function.
  cpSync(join(scripts, "slow_progress.py"), join(den.comfyUI, "custom_nodes/slow_progress.py"));
  const privatePack = readFileSync(join(scripts, "damped_model.py"), "utf8").replaceAll("DampModel", "PrivateNode");
  writeFileSync(join(den.comfyUI, "custom_nodes/private.py"), privatePack);
  provideWheels(attic, checkout);
  const internet = new Internet(attic);
  den.unpack(pack(den));
  internet.publishPack(installRegistryPack(den, "damped-model", "1.2.3"), "damped-model", "1.2.3");
  await Promise.all([den.startComfyUI(checkout), openSetupPage(attic)]);
  const version = den.call("/system_stats").system.comfyui_version;
  internet.publishComfyUI(checkout, version);
  await den.click("Add a PC");
  await click(attic, "Share this GPU");
  await den.click("The digits match");
  await click(attic, "The digits match");

  await see(attic, "consent", `ComfyUI ${version} from https://github.com/Comfy-Org/ComfyUI`);
  await click(attic, "Install ComfyUI");
  await see(attic, "failed", `Cannot download ComfyUI ${version}. Check the internet connection`);
  await makeImages(den, 1);
  await internet.connect();
  await click(attic, "Try again");
  await see(attic, "ready", `Jobs use distorch's own ComfyUI ${version}`);
  await serveQueue(t, den);

  await click(attic, "Add node packs");
  await see(attic, "consent", "damped-model from Comfy's Registry, version 1.2.3, digest");
  await see(attic, "consent", "A node pack can run any code");
  await see(attic, "consent", "private has no known origin");
  await click(attic, "Not now");
  await see(attic, "ready", "until you add them");
  assert.equal(await countServed(den, 3, makeDampedWorkflow), 0);
  assert.match(JSON.stringify(den.call("/distorch/sidebar").view), /Add node packs/);

  const ownModel = (number) => join(attic.home, `distorch-python/.distorch/comfyui/${number}/ComfyUI/models/face.onnx`);
  writeFileSync(ownModel(1), "the owner's copy");
  await click(attic, "Add node packs");
  await click(attic, "Install and allow these packs");
  await see(attic, "ready", "the node packs that you have added");
  assert.equal(readFileSync(ownModel(2), "utf8"), "the owner's copy");
  await serveQueue(t, den, makeDampedWorkflow);
});

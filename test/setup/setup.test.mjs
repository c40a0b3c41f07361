// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Two PCs from the archive to its removal, with clicks alone. `make test-setup` runs it.

import assert from "node:assert/strict";
import { cpSync, existsSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { root, until } from "../page/harness/cluster.mjs";
import { comfyURL, PC } from "./household.mjs";
import { provideWheels } from "./internet.mjs";
import { ManagerPipe } from "./manager_pipe.mjs";
import {
  checkDashboard,
  click,
  compareDigits,
  installSlowSteps,
  modelFile,
  openSetupPage,
  openTab,
  postClick,
  recordReadmeQueue,
  remove,
  runQueue,
  runSplitModel,
  see,
} from "./steps.mjs";
import { cloneRepository, makeLine, proxyPort, send, startProxy } from "./visitor.mjs";

const { COMFYUI_DIR: checkout, PACK_ARCHIVE: archive } = process.env;

/** Returns den, which has the archive and a model, and attic, which has nothing. Their logs and screenshots stay. */
async function createHousehold(t, name) {
  const folder = join(root, ".cache/setup", name);
  rmSync(folder, { recursive: true, force: true });
  const [den, attic] = [await PC.create("den", folder), await PC.create("attic", folder)];
  t.after(() => Promise.all([den.destroy(), attic.destroy()]));
  den.connectTo(attic);
  den.setAddress(10);
  attic.setAddress(11);
  installComfyUI(den, readDemoModel());
  return [den, attic];
}

/** Returns the demo model. Each variant differs from it in the last bits of one weight. */
function readDemoModel(variant = 0) {
  const model = readFileSync(join(root, "demo/demo.safetensors"));
  model[8 + model.readUInt32LE(0)] ^= variant; // after the header and its length
  return model;
}

/** Puts the archive, another node pack and a model into the folder pc.comfyUI. */
function installComfyUI(pc, model) {
  pc.unpack(archive);
  installSlowSteps(pc);
  mkdirSync(join(pc.comfyUI, "models/diffusion_models"), { recursive: true });
  writeFileSync(join(pc.comfyUI, "models/diffusion_models", modelFile), model);
}

async function openComfyUI(pc) {
  await pc.startComfyUI(checkout);
  await pc.open(comfyURL);
  await openTab(pc);
}

function listPackFiles(pc) {
  const user = join(pc.comfyUI, "user");
  const names = existsSync(user) ? readdirSync(user) : [];
  return names.filter((name) => name.includes("distorch")).map((name) => join(user, name));
}

async function assertRemoved(pc, listeners) {
  await until(`the ports of ${pc.name} to close`, () => pc.listListeners().join() === listeners);
  assert.deepEqual([...pc.listHomeFiles(), ...listPackFiles(pc)], []);
}

test("a single PC listens only on loopback until another one joins", async (t) => {
  const pcs = await createHousehold(t, "single-pc");
  const [den, attic] = pcs;
  for (const pc of pcs) Object.assign(pc.env, { DISTORCH_AGENT_ENGINE: "native", DISTORCH_TEST_RATES: "fixed" });
  const assertClosed = () => assert.deepEqual(den.listNetworkListeners(), []);
  const running = /^No other GPU can help/; // These PCs have only CPUs.
  let manager = new ManagerPipe(den);
  async function restart() {
    await manager.close();
    manager = new ManagerPipe(den);
  }

  await manager.click("Use this PC's GPUs");
  await manager.see(running, assertClosed);
  assertClosed();
  for (const port of [7800, 7801, 7802]) assert.ok(den.listListeners().includes(`127.0.0.1:${port}`), String(port));
  t.diagnostic(`listeners: ${den.listListeners().join(" ")}`);
  await restart();
  await manager.see(running, assertClosed);

  await manager.click("Add a PC");
  await manager.see(/^Waiting for your other PC/);
  assert.ok(den.listNetworkListeners().includes(`${den.address}:7801`));
  await manager.click("Cancel");
  await manager.see(running);
  assertClosed();
  await restart(); // `up` now remembers the network's address from the invitation, unless the manager has replaced it.
  await manager.see(running, assertClosed);

  const second = new ManagerPipe(attic);
  await manager.click("Add a PC");
  await second.click("Share this GPU");
  for (const pipe of [manager, second]) await pipe.click("The digits match");
  await manager.see(/^Your PCs are ready/);
  await restart();
  await manager.see(/^Your PCs are ready/);
  await second.see(/^Sharing with den/);
  await Promise.all([manager.close(), second.close()]);
});

test("two ComfyUIs", async (t) => {
  const pcs = await createHousehold(t, "two-comfyuis");
  const [den, attic] = pcs;
  attic.unpack(archive);
  installSlowSteps(attic);
  await Promise.all(pcs.map(openComfyUI));
  assert.equal(postClick(attic, { url: `http://${den.address}:8188` }), 403);
  for (const header of ["Origin: http://example.com", "X-Forwarded-For: 192.168.77.11", "Host: example.com"]) {
    assert.equal(postClick(den, { header }), 403, header);
  }
  for (const pc of pcs) {
    await see(pc, "new");
    assert.deepEqual(pc.listListeners(), ["0.0.0.0:8188"]);
  }
  const demoMenu = await den.page.evaluate(
    () => window.LiteGraph.createNode("DistorchLoadDiffusionModel").widgets[0].options.values,
  );
  assert.ok(demoMenu.includes("distorch_demo.safetensors"), "the demo template would report a missing model");

  const start = performance.now();
  await click(den, "Add a PC");
  await see(den, "inviting");
  await click(attic, "Share this GPU");
  await compareDigits(den, attic);
  for (const pc of pcs) await click(pc, "The digits match");
  await see(attic, "ready", "Sharing with den");
  await click(attic, "Allow ComfyUI jobs");
  await see(den, "ready", /Your PCs are ready.*"Use my other GPUs" is now on/);
  assert.equal(den.clicks + attic.clicks, 7);
  t.diagnostic(
    `ready after ${den.clicks + attic.clicks} clicks and ${Math.round((performance.now() - start) / 1000)} s`,
  );
  await attic.page.close();
  t.diagnostic(`first queue: ${await runQueue(den, 8)}`);
  await den.page.locator("[data-pc-check=checked]").waitFor();
  await recordReadmeQueue(den, 6);
  await checkDashboard(den);

  await Promise.all(pcs.map((pc) => pc.switchOff()));
  den.setAddress(20);
  attic.setAddress(10);
  await Promise.all([openComfyUI(den), attic.startComfyUI(checkout)]);
  await see(den, "ready", "Your PCs are ready");
  t.diagnostic(`the pack's import took ${den.readLog().match(/([\d.]+) seconds: .*distorch$/m)[1]} s`);
  t.diagnostic(`with new addresses: ${await runQueue(den, 8)}`);

  await attic.open(comfyURL);
  await openTab(attic);
  await see(attic, "ready");
  for (const pc of [attic, den]) {
    await remove(pc);
    await assertRemoved(pc, "0.0.0.0:8188");
  }
  assert.deepEqual(readdirSync(join(den.comfyUI, "models/diffusion_models")), [modelFile]);
  assert.equal(readdirSync(join(den.comfyUI, "output")).filter((name) => name.endsWith(".png")).length, 22);
});

test("a second ComfyUI on the first PC, and three models of one name", async (t) => {
  const pcs = await createHousehold(t, "shared-pc");
  const [den, attic] = pcs;
  installComfyUI(attic, readDemoModel(1));
  await Promise.all(pcs.map(openComfyUI));
  await click(den, "Add a PC");
  await click(attic, "Share this GPU");
  await compareDigits(den, attic);
  for (const pc of pcs) await click(pc, "The digits match");
  await click(attic, "Allow ComfyUI jobs");
  await see(den, "ready", "Your PCs are ready");
  for (const pc of pcs) await pc.page.close();

  den.comfyUI += "-second";
  installComfyUI(den, readDemoModel(2));
  await den.startComfyUI(checkout, 8189);
  await den.open("http://127.0.0.1:8189");
  await openTab(den);
  await see(den, "new", "already set up");
  await click(den, "Use it in this ComfyUI");
  await see(den, "ready", "Your PCs are ready");
  t.diagnostic(`the second ComfyUI's queue: ${await runQueue(den, 8)}`);
});

test("a second PC without ComfyUI", async (t) => {
  const pcs = await createHousehold(t, "one-comfyui");
  const [den, attic] = pcs;
  provideWheels(attic, checkout);
  await Promise.all([openComfyUI(den), openSetupPage(attic)]);

  await see(attic, "new");
  await click(attic, "Share this GPU");
  await see(attic, "searching");
  await click(den, "Add a PC");
  await compareDigits(den, attic);
  await click(den, "They differ");
  await see(den, "inviting", "Attempts left: 2");
  await see(attic, "searching", "digits");
  await attic.page.getByLabel("Address").fill(den.address);
  await click(attic, "Connect");
  await see(den, "consent", "other digits");
  await click(den, "Show the new digits");
  await compareDigits(den, attic);
  for (const pc of pcs) await click(pc, "The digits match");
  await see(attic, "consent", /PyTorch \d/); // den's version
  await see(den, "waiting", "Paired with attic");
  await click(attic, "Install PyTorch");
  await see(attic, "installing");
  await see(attic, "ready");

  await click(attic, "Pause");
  await see(attic, "paused");
  await see(den, "waiting", "No other PC can help");
  await click(attic, "Resume");
  await see(attic, "ready");
  await attic.page.getByLabel("Start at login").click();
  const entry = await until("the login entry", () => attic.listHomeFiles().find((name) => name.endsWith(".desktop")));

  await Promise.all(pcs.map((pc) => pc.switchOff()));
  den.setAddress(20);
  attic.setAddress(21);
  const command = attic.run("sed", "-n", "s/^Exec=/exec /p", join(attic.home, entry));
  await Promise.all([openComfyUI(den), attic.start(["/bin/sh", "-c", `echo started; ${command}`], /started/)]);
  await see(den, "ready", /Your PCs are paired.*Install ComfyUI/);
  await runSplitModel(den);

  await openSetupPage(attic);
  await see(attic, "ready");
  await den.page.locator("[data-setup-state] summary").click();
  await click(den, "Remove attic");
  await see(den, "consent", "loses its access");
  await click(den, "Remove attic");
  await see(den, "ready", "No other PC yet");
  await see(attic, "failed", "no longer paired");

  // Without the pack's files in its user directory, ComfyUI is like a second installation on den.
  await den.switchOff();
  for (const file of listPackFiles(den)) rmSync(file);
  await openComfyUI(den);
  await see(den, "new", "already set up");
  await click(den, "Use it in this ComfyUI");
  await see(den, "ready", "No other PC yet");
  await click(den, "Add a PC");
  await see(attic, "failed", "no longer paired");
  await click(attic, "Pair again");
  await compareDigits(den, attic);
  for (const pc of pcs) await click(pc, "The digits match");
  await see(attic, "ready");
  await see(den, "ready", "Your PCs are paired");
  await remove(attic);
  await assertRemoved(attic, "");
});

test("a clone on a PC without a screen is paired from another device", async (t) => {
  const pcs = await createHousehold(t, "no-screen");
  const [den, attic] = pcs;
  for (const pc of pcs) Object.assign(pc.env, { DISTORCH_AGENT_ENGINE: "native", DISTORCH_TEST_RATES: "fixed" });
  cloneRepository(attic);
  await startProxy(attic);
  await attic.startComfyUI(checkout);
  const url = `http://${attic.address}:8188`;
  await den.open(url);
  await openTab(den);
  await see(den, "refused", "not paired yet");
  assert.match(send(den, `${url}/distorch/setup`, { body: '{"id": "pack-build"}' }).text, /from another PC/);
  await attic.open(comfyURL); // Its own browser needs no code.
  await openTab(attic);
  await see(attic, "new", "Set up distorch");
  assert.doesNotMatch(await attic.page.locator(".distorch-tab").innerText(), /token create|Paste|Unpack/);
  cpSync(join(root, "bin/distorch"), join(attic.home, "go/bin/distorch"));
  await see(attic, "new", "Share this GPU");
  await attic.page.close();

  const proxied = { body: '{"id": "add-pc"}', header: "Host: 127.0.0.1:8188" };
  assert.match(send(den, `http://${attic.address}:${proxyPort}/distorch/setup`, proxied).text, /through a proxy/);
  await click(den, "Show a code");
  await den.page.getByLabel("Code", { exact: true }).fill("wrong");
  await click(den, "Confirm");
  await see(den, "refused", "That code is wrong");
  await den.page.getByLabel("Code", { exact: true }).fill(attic.readLog().match(/this PC is (\S+)/)[1]);
  await click(den, "Confirm");
  const first = new ManagerPipe(den);
  await first.click("Add a PC");
  await click(den, "Share this GPU");
  await see(den, "confirming");
  await first.click("The digits match");
  await click(den, "The digits match");
  await see(den, "ready", "Sharing with den");

  const isConnected = () => JSON.parse(send(den, `${url}/distorch/clusters`).text).connected;
  assert.equal(send(den, `${url}/distorch/connection`, { body: makeLine("posted") }).status, 403);
  const writes = {
    "/settings": { "distorch.connection": makeLine("all") },
    "/settings/distorch.connection": makeLine("one"),
    "/userdata/comfy.settings.json": { "distorch.connection": makeLine("file") },
  };
  for (const [route, value] of Object.entries(writes)) {
    assert.equal(send(den, url + route, { body: JSON.stringify(value) }).status, 200, route);
    assert.equal(isConnected(), false, route);
  }
  for (const name of ["distorch.txt", "distorch-confirmed-line.txt"]) {
    assert.equal(send(den, `${url}/userdata/..%2F${name}`, { body: makeLine("outside") }).status, 403, name);
  }
  await see(den, "ready", "for the cluster at 127.0.0.1:1");
  await click(den, "Discard the line");
  await den.page.getByText("for the cluster at").waitFor({ state: "detached" });
  await den.page.evaluate(() => sessionStorage.removeItem("distorch.ownerToken"));
  await see(den, "refused", "Sharing with den");
  await first.close();
});

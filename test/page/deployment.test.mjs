// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { audit, launch, openPage, press, settle, show, signIn } from "./harness/browser.mjs";
import { Cluster } from "./harness/cluster.mjs";
import { ScriptedCoordinator } from "./harness/scripted.mjs";
import { isFullRun, slowTest } from "./harness/selection.mjs";

let cluster, browser, page;

before(async () => {
  [cluster, browser] = await Promise.all([Cluster.start({ machines: 2 }), launch()]);
  page = await signIn(browser, cluster);
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

const text = (shown) => page.getByText(shown).first().waitFor();
const button = (name) => page.getByRole("button", { name }).first();

async function confirm(name) {
  await press(page, button(name));
  await press(page, page.getByRole("dialog").getByRole("button", { name }));
}

async function check(name) {
  await settle(page);
  assert.deepEqual(await audit(page, name), []);
}

test("an unknown name stays text", async () => {
  await show(page, `#/deployments/${encodeURIComponent("<img src=x>\u202e")}`);
  await text("<img src=x><U+202E>");
  await press(page, page.getByRole("link", { name: "Show all deployments" }));
  await text("No model is deployed.");
  if (isFullRun) await check("deployments-empty");
});

test("a deployment shows its plan, forecast and measured steps", async () => {
  await cluster.deploy();
  await text("1 model is ready.");
  await press(page, page.getByRole("link", { name: "demo", exact: true }));
  await text("One step, as forecast");
  await text("The model is split by layers.");
  await page.getByRole("img", { name: "blocks 3–5" }).waitFor();
  await text("Without den");
  assert.match(await page.getByRole("link", { name: "Open the planner" }).getAttribute("href"), /deployment=demo$/);
  await cluster.run();
  await text("Every step of the last run");
  await check("deployment");
});

slowTest("a run shows its progress, and a lost machine its fix", async () => {
  cluster.startRun("demo", "--steps", "1000");
  await text(/Step \d\d+ of 1000/);
  await check("deployment-running");
  await cluster.kill("run");
  await text(/Stopped after \d+ of 1000 steps/);
  await cluster.kill("den");
  await text(/Start distorch on den again/);
  await check("deployment-lost");
  await show(page, "#/deployments");
  await text("1 model cannot run.");
  await check("deployments");
  await cluster.restart("den");
  await text("1 model is ready.");
});

test("the headline gives way to a measurement that is far slower than the forecast", async (t) => {
  const coordinator = await ScriptedCoordinator.start();
  t.after(() => coordinator.stop());
  const demo = { name: "demo", title: "demo", description: "", state: "ready", headline: "Forecast to be fast." };
  Object.assign(demo, {
    label: "demo",
    troubles: [],
    progress: [],
    parts: [],
    unload: { consequence: "", command: "" },
  });
  coordinator.objects = { deployment: { demo }, activity: {}, history: {} };
  const other = await openPage(browser, coordinator.link("/deployments/demo"));
  t.after(() => other.context().close());
  const answer = (shown) => other.locator(".page-answer", { hasText: shown }).waitFor();
  await answer("Forecast to be fast.");
  coordinator.change({ activity: { demo: { headline: "Measured to be slow." } } });
  await answer("Measured to be slow.");
  coordinator.change({ deployment: { demo: { ...demo, state: "loading", headline: "Loading again." } } });
  await answer("Loading again.");
});

test("Unload shows its command and removes the deployment", async () => {
  await show(page, "#/deployments/demo");
  await press(page, button("Unload"));
  await text("distorch undeploy demo");
  await page.keyboard.press("Escape");
  assert.match(await cluster.command("deployments"), /demo/);
  await confirm("Unload");
  await text("No model is deployed.");
});

slowTest("a faster plan can be taken", async () => {
  const small = await Cluster.start({ machines: 0 });
  try {
    await small.addMachine(0, { devices: ["sim:0 memory=8MiB h2d=20MB/s threads=1"] });
    await small.deploy("demo", "--rebalance", "never");
    page = await signIn(browser, small);
    await small.addMachine(1, { devices: ["sim:0 memory=64MiB h2d=400MB/s threads=1"] });
    await show(page, "#/deployments/demo");
    await button("Take this plan").waitFor();
    await check("deployment-faster");
    await confirm("Take this plan");
    await text("per step on den");
    await button("Take this plan").waitFor({ state: "detached" });
  } finally {
    await small.stop();
  }
});

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, before, test } from "node:test";
import { audit, launch, press, show, signIn } from "./harness/browser.mjs";
import { Cluster, until } from "./harness/cluster.mjs";
import { slowTest } from "./harness/selection.mjs";

let browser, cluster, page;

before(async () => {
  [browser, cluster] = await Promise.all([launch(), Cluster.start({ machines: 2 })]);
  page = await signIn(browser, cluster);
  await cluster.deploy();
  await show(page, "#/deployments/demo");
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

const text = (pattern) => page.locator("main").getByText(pattern).first();

test("a run's steps and its last step appear over the forecast, also as text", async () => {
  await page.getByRole("img", { name: /A step is forecast to take/ }).waitFor();
  await cluster.run("demo", "--steps", "5", "--cfg", "3");
  await page.getByRole("img", { name: /^5 steps with a median of/ }).waitFor();
  await page.getByRole("img", { name: /The last step took/ }).waitFor();
  await text(/large red circle on blue/).waitFor();
  assert.equal(await page.locator(".chart-row-device .chart-compute").count(), 4, "cond and uncond on two stages");
  assert.ok((await page.locator(".chart-forecast").count()) >= 2);
  await press(page, text("Show as text"));
  await text(/Computing .* \(forecast /).waitFor();
  assert.deepEqual(await audit(page, "spans"), []);
});

test("the exported trace has the measurement and the forecast", async () => {
  const saved = page.waitForEvent("download");
  await press(page, page.getByRole("button", { name: "Export for Perfetto" }));
  const { traceEvents } = JSON.parse(readFileSync(await (await saved).path(), "utf8"));
  const processes = traceEvents.filter((e) => e.name === "process_name").map((e) => e.args.name);
  assert.deepEqual(processes, ["measured: step 5", "forecast"]);
  assert.equal(traceEvents.filter((e) => e.pid === 1 && e.name === "compute").length, 4);
});

slowTest("a machine that pauses makes a slow step, which names it", async () => {
  cluster.startRun("demo", "--steps", "250");
  await text(/Step \d\d+ of 250/).waitFor();
  process.kill(cluster.pid("den"), "SIGSTOP");
  await page.waitForTimeout(600);
  process.kill(cluster.pid("den"), "SIGCONT");
  await text(/Step \d+ took .*: .*(den|coordinator)/).waitFor();
  await until("the event", async () => /step \d+ took/.test(await cluster.command("events")));
  await page.getByRole("img", { name: /^250 steps with a median of/ }).waitFor();
  assert.deepEqual(await audit(page, "spans-slow"), []);
});

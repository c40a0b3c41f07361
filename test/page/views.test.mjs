// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Tests that hold for all views: they are accessible with any number of machines, and an open page
// follows failures.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { audit, launch, show, signIn } from "./harness/browser.mjs";
import { Cluster, until } from "./harness/cluster.mjs";
import { isFullRun } from "./harness/selection.mjs";

const addresses = {
  cluster: "#/",
  deployments: "#/deployments",
  deployment: "#/deployments/demo",
  queue: "#/queue",
  streams: "#/streams",
  planner: "#/planner",
  add: "#/add",
  history: "#/history",
  quality: "#/quality",
};

let browser;
before(async () => {
  browser = await launch();
});
after(() => browser.close());

async function open(t, machines) {
  const cluster = await Cluster.start({ machines });
  t.after(() => cluster.stop());
  const page = await signIn(browser, cluster);
  t.after(() => page.context().close());
  return { cluster, page };
}

function waitForText(page, pattern) {
  return until(`the page to show ${pattern}`, async () => pattern.test(await page.locator("body").innerText()));
}

for (const machines of isFullRun ? [0, 1, 3, 64] : []) {
  test(`every view is accessible with ${machines} machines`, async (t) => {
    const { cluster, page } = await open(t, machines);
    if (machines > 0) {
      await cluster.deploy();
      await cluster.run("demo", ...(machines > 1 ? ["--check-every", "4"] : [])); // the check needs a second GPU
    }
    const problems = [];
    for (const [name, address] of Object.entries(addresses)) {
      await show(page, address);
      problems.push(...(await audit(page, `${name}-${machines}`)));
    }
    assert.deepEqual(problems, []);
  });
}

test("an open page follows a killed agent and a restarted coordinator", async (t) => {
  const { cluster, page } = await open(t, 3);
  await cluster.deploy("demo", "--objective", "latency");
  await cluster.run();
  await waitForText(page, /3 machines/);
  await show(page, addresses.queue);
  await waitForText(page, /Share one queue between several ComfyUIs/); // this coordinator has no --comfy-listen
  await waitForText(page, /Work on this cluster.*demo.*per step/s);
  assert.deepEqual(await audit(page, "queue-own"), []);
  await show(page, addresses.cluster);

  await cluster.kill("attic");
  await cluster.kill("den");
  await waitForText(page, /1 of 3 machines/);
  await cluster.run();
  assert.deepEqual(await audit(page, "cluster-lost"), []);

  await cluster.kill("coordinator");
  await waitForText(page, /Reconnecting/i);
  const stale = await audit(page, "cluster-stale");
  assert.deepEqual(
    stale.filter((problem) => !problem.includes("Failed to load resource")), // the browser logs each failed request
    [],
  );

  await cluster.restart("coordinator");
  await cluster.restart("den");
  await waitForText(page, /2 of 3 machines/);
  await show(page, addresses.history);
  await waitForText(page, /attic/); // recorded before the restart
  await show(page, addresses.deployment);
  await waitForText(page, /No run since the coordinator started/);
});

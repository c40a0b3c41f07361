// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import assert from "node:assert/strict";
import { copyFileSync, mkdtempSync } from "node:fs";
import { join } from "node:path";
import { audit, launch, press, signIn } from "./harness/browser.mjs";
import { Cluster, root } from "./harness/cluster.mjs";
import { slowTest } from "./harness/selection.mjs";

slowTest("lists a cached copy and deletes it", async (t) => {
  const [browser, cluster] = await Promise.all([launch(), Cluster.start({ machines: 1 })]);
  t.after(() => Promise.all([browser.close(), cluster.stop()]));
  copyFileSync(join(root, "demo/demo.safetensors"), join(cluster.models, "mine.safetensors"));
  await cluster.addMachine(1, { models: mkdtempSync(join(cluster.dir, "empty-")) });
  await cluster.command("models");
  await cluster.command("models", "verify", "mine");
  await cluster.command("models", "fetch", "den", "mine");
  const page = await signIn(browser, cluster);
  const row = page.locator(".cluster-copies li", { hasText: /den · .* · complete/ });
  await row.waitFor();
  assert.deepEqual(await audit(page, "cluster-copies"), []);
  await press(page, row.getByRole("button"));
  await press(page, page.getByRole("dialog").getByRole("button", { name: "Delete", exact: true }));
  await row.waitFor({ state: "detached" });
  assert.deepEqual(JSON.parse(await cluster.command("models", "copies", "-o", "json")), []);
});

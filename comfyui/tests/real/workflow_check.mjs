// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Presses Check with my workflow and Save a report in a real ComfyUI's page. workflow_check.py sends the settings.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { launch } from "../../../test/page/harness/browser.mjs";

const { url, slowHere, failing, secrets, out } = JSON.parse(readFileSync(0, "utf8"));

const browser = await launch();
try {
  const page = await browser.newPage({ viewport: { width: 1280, height: 1100 }, reducedMotion: "reduce" });
  page.setDefaultTimeout(120_000);
  await page.route(
    (address) => address.hostname !== "127.0.0.1",
    (route) => route.abort(),
  );
  await page.request.post(`${url}/api/settings`, {
    data: { "Comfy.TutorialCompleted": true, "distorch.useOtherPCs": true },
  });
  await page.goto(url);
  await page.locator(".distorch-tab-button, [data-testid=distorch-tab-button]").click();
  const [tab, dialog] = [page.locator(".distorch-tab"), page.locator("dialog.distorch-check[open]")];
  const click = (parent, name) => parent.getByRole("button", { name }).click();
  const shoot = (name) => page.screenshot({ path: join(out, `check-${name}.png`) });
  async function check(prompt) {
    await page.evaluate((nodes) => window.app.loadApiJson(nodes, "unchanged"), prompt);
    await click(tab, "Check with my workflow");
    await dialog.getByText("DistorchTestPaced").waitFor();
    await shoot("consent");
    await click(dialog, "Repeat these nodes");
    await dialog.getByRole("table").waitFor();
  }

  await tab.getByRole("button", { name: "Run on attic", includeHidden: true }).waitFor({ state: "attached" });
  await page.evaluate(() => window.app.graph.clear());
  await click(tab, "Check with my workflow");
  await dialog.getByText("the workflow is empty").waitFor();
  await click(dialog, "Close");

  await check(slowHere);
  await dialog.locator("img").evaluateAll((images) => Promise.all(images.map((image) => image.decode())));
  await shoot("result");
  assert.deepEqual(await dialog.getByRole("rowheader").allTextContents(), [
    "ComfyUI alone",
    "attic",
    "All GPUs together",
  ]);
  assert.equal(await dialog.locator("img").count(), 6);
  await click(dialog, "Close");

  await tab
    .locator(".distorch-check-verdict")
    .getByText(/^Passed: .* on attic, and a queue can be up to/)
    .waitFor();
  await click(tab, "Last result");
  await dialog.getByText('choose "All together" in the menu Route').waitFor();
  await click(dialog, "Close");

  await check(failing);
  await shoot("failure");
  assert.match(await dialog.getByRole("alert").textContent(), /No result for attic: <b>kernel<\/b>/);
  assert.equal(await dialog.locator("img, input").count(), 0);
  const download = page.waitForEvent("download");
  await click(dialog, "Save a report");
  const file = join(out, (await download).suggestedFilename());
  await (await download).saveAs(file);
  const text = readFileSync(file, "utf8");
  for (const secret of secrets) assert.ok(!text.includes(secret), `the report has ${secret}`);
  const report = JSON.parse(text);
  assert.match(report.warnings.at(-1).text, /no result for attic/);
  assert.ok(report.cluster.pcs.find(({ name }) => name === "attic").devices[0].memory);
  assert.ok(report.comfyui.version && report.workflow_checks.at(-2).rows[1].times.sampling);
} finally {
  await browser.close();
}

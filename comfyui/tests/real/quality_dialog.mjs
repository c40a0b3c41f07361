// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Compares the demo workflow with its exact image in a real ComfyUI's page. The settings come on standard input.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { launch } from "../../../test/page/harness/browser.mjs";

const { url, prompt, methods, out } = JSON.parse(readFileSync(0, "utf8"));

const browser = await launch();
try {
  const page = await browser.newPage({ viewport: { width: 1280, height: 800 }, reducedMotion: "reduce" });
  page.setDefaultTimeout(120_000);
  await page.route(
    (address) => address.hostname !== "127.0.0.1",
    (route) => route.abort(),
  );
  await page.request.post(`${url}/api/settings`, { data: { "Comfy.TutorialCompleted": true } });
  await page.goto(url);
  await page.locator(".distorch-tab-button, [data-testid=distorch-tab-button]").waitFor();
  await page.waitForFunction(() => window.app?.extensionManager.workflow.activeWorkflow);
  await page.evaluate((nodes) => window.app.loadApiJson(nodes, "demo"), prompt);
  const errors = [];
  page.on("pageerror", (error) => errors.push(error.stack));
  const dialog = page.locator(".distorch-quality");
  for (const method of methods) {
    await page.evaluate(() => window.app.extensionManager.command.execute("distorch.compareWithExact"));
    await dialog.getByText("4 bits per value").waitFor();
    await dialog.getByRole("button", { name: method }).click();
    const answer = await dialog.locator(".distorch-verdict, [role=alert]:not(:empty)").textContent();
    assert.match(answer, new RegExp(`^With ${method}, the difference is \\w+ visible`, "i"));
    await dialog.getByRole("slider").fill("1");
    await dialog.getByText("Frame 2 of 2").waitFor();
    await dialog.locator("img").evaluateAll((images) => Promise.all(images.map((image) => image.decode())));
    await page.screenshot({ path: join(out, `quality-${method.replaceAll(" ", "-")}.png`) });
    await page.keyboard.press("Escape");
    await dialog.waitFor({ state: "detached" });
  }
  assert.deepEqual(errors, []);
} finally {
  await browser.close();
}

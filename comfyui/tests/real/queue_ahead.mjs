// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Turns on Use my other GPUs and Prepare the next image in a real ComfyUI's page. queue_ahead.py sends the settings.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { launch, press } from "../../../test/page/harness/browser.mjs";

const { url, prompt, gpu, out } = JSON.parse(readFileSync(0, "utf8"));

const browser = await launch();
try {
  const page = await browser.newPage({ viewport: { width: 1280, height: 1100 }, reducedMotion: "reduce" });
  page.setDefaultTimeout(120_000);
  await page.route(
    (address) => address.hostname !== "127.0.0.1",
    (route) => route.abort(),
  );
  await page.request.post(`${url}/api/settings`, { data: { "Comfy.TutorialCompleted": true } });
  await page.goto(url);
  await page.locator(".distorch-tab-button, [data-testid=distorch-tab-button]").click();
  const tab = page.locator(".distorch-tab");
  const stored = page.waitForResponse((answer) => answer.url().endsWith("/settings/distorch.useOtherPCs"));
  await tab.getByLabel("Use my other GPUs").check();
  await stored;
  await page.evaluate((nodes) => window.app.loadApiJson(nodes, "unchanged"), prompt);

  // The route appears before Run, and follows the menu.
  const card = tab.locator(".distorch-route");
  await card.filter({ hasText: /Next promptRuns on this GPU.*Only for this model: demo/ }).waitFor();
  await page.screenshot({ path: join(out, "other-pcs-offer.png") });
  const choice = await card.locator("option", { hasText: gpu }).getAttribute("value");
  await card.getByRole("combobox").selectOption(choice);
  await card.filter({ hasText: `Next promptRuns on ${gpu}` }).waitFor();
  await page.screenshot({ path: join(out, "other-pcs-route.png") });
  await card.getByRole("combobox").selectOption("This GPU only");
  await card.filter({ hasText: "Next promptRuns on this GPU" }).waitFor();

  await card.getByRole("combobox").selectOption("Automatic");
  await page.evaluate(() => window.app.extensionManager.setting.set("distorch.shareSingleImages", false));
  await tab.getByLabel("Prepare the next image").check();
  await page.waitForFunction(() => window.app.extensionManager.setting.get("distorch.prepareNext"));

  const run = () => page.evaluate(() => window.app.queuePrompt(0, 1));
  await run();
  await tab.getByText("ready for Run").waitFor();
  await tab.locator("[data-fold=notices]", { hasText: "installer tried to start" }).waitFor();
  await page.screenshot({ path: join(out, "other-pcs-next.png") });
  await run();
  const times = tab.locator("[data-fold=times]");
  await times.filter({ hasText: `Sampled ahead on ${gpu}` }).waitFor();

  const queued = page.waitForRequest((request) => request.url().endsWith("/api/prompt") && request.method() === "POST");
  await press(page, tab.locator(".distorch-gpu-name", { hasText: gpu }));
  await tab.getByRole("button", { name: `Run on ${gpu}` }).click();
  assert.equal((await queued).postDataJSON().extra_data.distorch_run_on, gpu);
  await times.filter({ hasText: new RegExp(`Sampling took .* ComfyUI alone.*Sampled on ${gpu}`) }).waitFor();
  await page.screenshot({ path: join(out, "other-pcs-served.png") });

  await page.evaluate(() => window.app.queuePrompt(0, 4));
  const lastQueue = tab.locator("[data-last-queue]");
  await lastQueue.filter({ hasText: /\d+ prompts took .* sampled \d/ }).waitFor();
} finally {
  await browser.close();
}

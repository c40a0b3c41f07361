// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Presses the buttons of an excluded GPU whose fault has been fixed. automatic_check.py sends the settings.

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { launch, press } from "../../../test/page/harness/browser.mjs";

const { url, gpu, out } = JSON.parse(readFileSync(0, "utf8"));

const browser = await launch();
try {
  const page = await browser.newPage({ viewport: { width: 1280, height: 900 }, reducedMotion: "reduce" });
  page.setDefaultTimeout(120_000);
  await page.route(
    (address) => address.hostname !== "127.0.0.1",
    (route) => route.abort(),
  );
  await page.request.post(`${url}/api/settings`, { data: { "Comfy.TutorialCompleted": true } });
  await page.goto(url);
  await page.locator(".distorch-tab-button, [data-testid=distorch-tab-button]").click();
  const tab = page.locator(".distorch-tab");
  const button = (name) => tab.getByRole("button", { name });

  await press(page, tab.locator("[data-pc-check=excluded] .distorch-gpu-name"));
  await tab.locator("[data-pc-check=excluded]").getByText("NaN or infinite").waitFor();
  await page.screenshot({ path: join(out, "check-excluded.png") });
  await press(page, button("Use it anyway"));
  await button(`Run on ${gpu}`).waitFor();
  await press(page, button("Exclude it"));
  await button(`Run on ${gpu}`).waitFor({ state: "detached" });
  // "Check again" precedes "Exclude it", so Tab would first visit all of ComfyUI's page.
  await tab.locator("[data-pc-check=excluded] .distorch-gpu-name").focus();
  await press(page, button("Check again"));
  await tab.locator("[data-pc-check=checked]").waitFor();
  await page.screenshot({ path: join(out, "check-passed.png") });
} finally {
  await browser.close();
}

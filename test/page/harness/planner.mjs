// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Finds the parts of the Planner, which the dashboard and the hardware guide share.

import { join } from "node:path";
import { settle } from "./browser.mjs";
import { root } from "./cluster.mjs";

export const demoCheckpoint = join(root, "demo/demo.safetensors");

/** Two RTX 3090 on a slow network, for which a faster network pays. */
export const twoPCs =
  "#/planner?v=1&machine=den&gpu=rtx3090&ram=64&machine=attic&gpu=rtx3090&ram=64&network=1gbps&model=wan2.1-14b&steps=4&negative=no";

export const field = (page, label) => page.getByLabel(label, { exact: true }).and(page.locator("input, select"));
export const button = (page, name) => page.getByRole("button", { name, exact: typeof name === "string" });

/** Returns the large figures of the current answer, such as ["18.1 s", "9.1 min"]. */
export async function figures(page) {
  await settle(page);
  return (await page.locator(".planner-figure b").allTextContents()).map((text) => text.replaceAll("\u00a0", " "));
}

/** Replaces the text of a field by keyboard, and waits for the answer. */
export async function enter(page, label, text) {
  await settle(page); // An answer that fills the field between the selection and the typing would stay before the text.
  await field(page, label).fill(text);
  await page.keyboard.press("Enter");
  await settle(page);
}

/** Chooses a file, given as a path or as { name, buffer }, and waits until it is accepted or refused. */
export async function chooseFile(page, file) {
  await page
    .locator("input[type=file]")
    .setInputFiles(file.name ? { mimeType: "application/octet-stream", ...file } : file);
  await settle(page);
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Drives Chromium, and checks what every view must satisfy.

import { existsSync, mkdirSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { delimiter, join } from "node:path";
import { root, until } from "./cluster.mjs";
import { isFullRun } from "./selection.mjs";

const require = createRequire(join(root, ".cache/page/"));
const { chromium } = require("playwright-core");
const axeSource = readFileSync(require.resolve("axe-core/axe.min.js"), "utf8");

/** The colour schemes and widths in which every view must work. */
export const variants = [
  { scheme: "light", width: 1280 },
  { scheme: "dark", width: 1280 },
  { scheme: "light", width: 390 },
  { scheme: "dark", width: 390 },
];

export function findChromium() {
  const programs = ["chromium", "chromium-browser", "google-chrome"];
  const onPath = process.env.PATH.split(delimiter).flatMap((dir) => programs.map((name) => join(dir, name)));
  const found = process.env.CHROMIUM ?? onPath.find((path) => existsSync(path));
  if (!found) throw new Error("Chromium was not found; install it, or set CHROMIUM to its path");
  return found;
}

export function launch(executablePath = findChromium()) {
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
}

/**
 * Opens a link in a new browser profile. page.errors collects console errors and exceptions. With
 * bundle, the page's files come from that folder instead of the coordinator's binary.
 */
export async function openPage(browser, link, { bundle = process.env.PAGE_BUNDLE, scale = 1 } = {}) {
  const context = await browser.newContext({
    viewport: { width: 1280, height: 900 },
    deviceScaleFactor: scale,
    reducedMotion: "reduce",
    permissions: ["clipboard-read", "clipboard-write"],
  });
  context.setDefaultTimeout(120_000);
  const page = await context.newPage();
  page.errors = [];
  page.on("console", (message) => message.type() === "error" && page.errors.push(message.text()));
  page.on("pageerror", (error) => page.errors.push(String(error.stack ?? error)));
  if (bundle) {
    await page.route(/\.(js|css)(\?.*)?$/, (route) =>
      route.fulfill({ path: join(bundle, new URL(route.request().url()).pathname) }),
    );
  }
  await page.goto(link);
  return page;
}

/** Opens the page of a cluster with a new link, and waits until it is signed in. */
export async function signIn(browser, cluster, options = {}) {
  const page = await openPage(browser, await cluster.link(...(options.args ?? [])), options);
  await page.waitForFunction(() => sessionStorage.length > 0);
  await settle(page);
  return page;
}

/** Shows the view with an address such as #/history. */
export async function show(page, address) {
  await page.evaluate((hash) => {
    location.hash = hash;
  }, address);
  await settle(page);
}

/** Waits until the view has a heading and nothing in it is loading. */
export async function settle(page) {
  await nextFrame(page);
  await page.waitForFunction(() => document.querySelector("h1") && !document.querySelector('[aria-busy="true"]'));
}

function nextFrame(page) {
  return page.evaluate(() => new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done))));
}

/** Presses Tab until the element has the focus. It fails if the keyboard cannot reach it. */
export async function tabTo(page, locator) {
  await locator.waitFor();
  for (let presses = 0; presses < 300; presses++) {
    if (await locator.evaluate((element) => element === document.activeElement)) return;
    await page.keyboard.press("Tab");
  }
  throw new Error(`the keyboard cannot reach ${locator}`);
}

/** Activates a link or button by keyboard alone. */
export async function press(page, locator) {
  await tabTo(page, locator);
  await page.keyboard.press("Enter");
}

/** Activates a copy button by keyboard, and returns the copied text. */
export async function copyWith(page, locator) {
  await page.evaluate(() => navigator.clipboard.writeText(""));
  await press(page, locator);
  return until("the copied text", () => page.evaluate(() => navigator.clipboard.readText()));
}

export async function setVariant(page, { scheme, width }) {
  await page.emulateMedia({ colorScheme: scheme });
  await page.setViewportSize({ width, height: width < 600 ? 844 : 900 });
  await nextFrame(page);
}

async function accessibilityFindings(page) {
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(axeSource);
  const violations = await page.evaluate(
    async () => (await window.axe.run({ resultTypes: ["violations"], preload: false })).violations,
  );
  return violations.map(
    ({ id, nodes }) => `axe ${id} (${nodes.length}): ${nodes[0].target}: ${nodes[0].failureSummary}`,
  );
}

/**
 * Returns the problems of the current view in each variant: accessibility findings, sideways
 * scrolling, and console errors since the last call. It saves screenshots as NAME-SCHEME-WIDTH.png
 * if out or PAGE_SCREENSHOTS names a folder. Unless PAGE_TESTS is "all", it checks two variants.
 */
export async function audit(page, name, { out = process.env.PAGE_SCREENSHOTS, all = isFullRun } = {}) {
  const problems = [];
  for (const variant of all ? variants : [variants[0], variants[3]]) {
    await setVariant(page, variant);
    const label = `${name}-${variant.scheme}-${variant.width}`;
    const found = await accessibilityFindings(page);
    if (await page.evaluate(() => document.documentElement.scrollWidth > window.innerWidth)) {
      found.push("the page scrolls sideways");
    }
    problems.push(...found.map((problem) => `${label}: ${problem}`));
    if (out) {
      mkdirSync(out, { recursive: true });
      await page.screenshot({ path: join(out, `${label}.png`), fullPage: true });
    }
  }
  await setVariant(page, variants[0]);
  return [...problems, ...page.errors.splice(0).map((error) => `${name}: console: ${error}`)];
}

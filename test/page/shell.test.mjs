// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { audit, copyWith, launch, openPage, press, show, signIn } from "./harness/browser.mjs";
import { Cluster, until } from "./harness/cluster.mjs";
import { ScriptedCoordinator } from "./harness/scripted.mjs";
import { slowSuite, slowTest } from "./harness/selection.mjs";

let browser;

const heading = (page, name) => page.getByRole("heading", { level: 1, name }).waitFor();
const connection = (page, state) => page.locator(`[data-connection="${state}"]`).waitFor();
const storedToken = (page) => page.evaluate(() => JSON.parse(sessionStorage.getItem("distorch.session"))?.token);

/** Audits a screen that follows a refused request, which Chromium itself logs as a console error. */
async function auditAfterRefusal(page, name) {
  const problems = await audit(page, name);
  assert.deepEqual(
    problems.filter((problem) => !problem.includes("Failed to load resource")),
    [],
  );
}

describe("with a real coordinator", () => {
  let cluster;
  before(async () => {
    [browser, cluster] = await Promise.all([launch(), Cluster.start({ machines: 0 })]);
  });
  after(() => Promise.all([browser.close(), cluster.stop()]));

  test("a link signs in one tab, until it signs out", async () => {
    const link = await cluster.link();
    const page = await openPage(browser, link.split("#")[0]);
    await heading(page, "Sign in with a link");
    assert.equal(await copyWith(page, page.getByRole("button", { name: "Copy command" })), "distorch open");

    await page.goto(link.slice(0, -5));
    await heading(page, "This link is incomplete");

    await page.goto(`${link}/history`);
    await connection(page, "live");
    assert.equal(new URL(page.url()).hash, "#/history");
    assert.deepEqual(await page.context().cookies(), []);
    const token = await storedToken(page);
    await page.reload();
    await connection(page, "live");
    assert.deepEqual(page.errors, []);

    const second = await page.context().newPage();
    second.errors = [];
    await second.goto(link);
    await heading(second, "This link was used or has expired");
    await auditAfterRefusal(second, "used-link");
    await second.close();

    // The used link does not end the session that it began.
    await Promise.all([page.waitForResponse(/v1\/session$/), page.goto(link)]);
    await connection(page, "live");
    assert.equal(await storedToken(page), token);

    await press(page, page.getByRole("button", { name: "Sign out" }));
    await heading(page, "You are signed out");
    assert.equal(await storedToken(page), undefined);
    const about = () => fetch(new URL("v1", link), { headers: { Authorization: `Bearer ${token}` } });
    await until("the token to be refused", async () => (await about()).status === 401);
    await page.close();
  });

  test("the keyboard navigates, damaged addresses are explained, and a revoked session ends", async () => {
    const page = await signIn(browser, cluster);
    await connection(page, "live");
    const hasFocus = () => page.waitForFunction(() => document.activeElement.tagName === "MAIN");
    await page.keyboard.press("Tab");
    await page.keyboard.press("Enter");
    await hasFocus();

    await press(page, page.getByRole("navigation").getByRole("link", { name: "History" }));
    await hasFocus();
    await heading(page, "History");
    assert.equal(await page.title(), "History · distorch");
    assert.equal(await page.getByRole("navigation").locator('[aria-current="page"]').textContent(), "History");

    for (const damaged of ["#/nowhere", "#/deployments/%E0%A4%A", "#/constructor", "#<img src=x>", "#5a5a"]) {
      await show(page, "#/history");
      await show(page, damaged);
      await heading(page, "Not found");
    }
    assert.deepEqual(await audit(page, "not-found"), []);

    const headers = { Authorization: `Bearer ${await storedToken(page)}` };
    await fetch(new URL("v1/session", page.url()), { method: "DELETE", headers });
    await heading(page, "Your session was revoked");
    await page.close();
  });

  slowTest("an action needs its scope and live data, and shows a refusal", async () => {
    await cluster.addMachine(0);
    await cluster.deploy();
    async function openDialog(args) {
      const page = await signIn(browser, cluster, { args });
      await show(page, "#/deployments/demo");
      const opener = page.getByRole("button", { name: "Unload demo" });
      await press(page, opener);
      const dialog = page.getByRole("dialog");
      return { page, opener, dialog, confirm: dialog.getByRole("button", { name: "Unload" }) };
    }

    const watcher = await openDialog(["--scopes", "watch"]);
    await watcher.dialog.getByText("lacks the scope operate").waitFor();
    assert.ok(await watcher.confirm.isDisabled());
    await watcher.page.keyboard.press("Escape");
    await watcher.dialog.waitFor({ state: "hidden" });
    assert.ok(await watcher.opener.evaluate((button) => button === document.activeElement));
    await watcher.page.close();

    const { page, opener, dialog, confirm } = await openDialog([]);
    const error = { code: "conflict", message: "<b>demo\u202e</b> is in use" };
    await page.route("**/v1/**/unload", (route) => route.fulfill({ status: 409, json: { error } }));
    await press(page, confirm);
    assert.equal(await dialog.getByRole("alert").textContent(), "<b>demo<U+202E></b> is in use");
    await auditAfterRefusal(page, "dialog");

    await cluster.kill("coordinator");
    await dialog.getByText("The coordinator is unreachable").waitFor();
    assert.ok(await confirm.isDisabled());
    await page.keyboard.press("Escape");
    assert.ok(await opener.isDisabled());
    await page.close();
  });
});

slowSuite("with a scripted coordinator", () => {
  before(async () => {
    browser = await launch();
  });
  after(() => browser.close());

  /** Signs in. The test can advance the page's clock, which runs normally otherwise. */
  async function start(t, settings = {}, view = "/nowhere?kept=1") {
    const coordinator = Object.assign(await ScriptedCoordinator.start(), settings);
    const page = await openPage(browser, "about:blank", { bundle: "" });
    t.after(() => page.close().finally(() => coordinator.stop()));
    await page.clock.install();
    await page.goto(coordinator.link(view));
    return { coordinator, page };
  }

  /** Closes the stream, and waits until the page has applied the next snapshot. */
  async function reconnect(coordinator, page) {
    coordinator.failure = 502;
    coordinator.closeStreams();
    await connection(page, "stale");
    coordinator.failure = 0;
    await connection(page, "live");
  }

  test("sign-in can be repeated after an outage, and the session expires", async (t) => {
    const { coordinator, page } = await start(t, { failure: 502, expires: "2001-01-01T00:00:00Z" });
    await heading(page, "Cannot sign in");
    assert.doesNotMatch(page.url(), /5a5a/);
    coordinator.failure = 0;
    await press(page, page.getByRole("button", { name: "Try again" }));
    await connection(page, "live");
    coordinator.failure = 401;
    coordinator.closeStreams();
    await heading(page, "Your session has expired");
  });

  test("a stream without heartbeats is replaced, and a hidden tab has none", async (t) => {
    const { coordinator, page } = await start(t);
    await connection(page, "live");
    coordinator.failure = 502;
    await page.clock.fastForward(120_000);
    await page.getByText(/This data is from .*, 2\smin ago/).waitFor();
    await auditAfterRefusal(page, "stale");
    coordinator.failure = 0;
    await connection(page, "live");
    assert.equal(await page.getByText("This data is from").count(), 0);

    const setHidden = (hidden) =>
      page.evaluate((value) => {
        Object.defineProperty(document, "hidden", { value, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
      }, hidden);
    await setHidden(true);
    await until("the stream to close", () => coordinator.streams.size === 0);
    await setHidden(false);
    await until("a new stream", () => coordinator.streams.size === 1);
  });

  test("an upgrade reloads the page once, after its dialog has closed", async (t) => {
    const { coordinator, page } = await start(t);
    await connection(page, "live");
    const loads = () => coordinator.counts["GET index.html"];
    await page.evaluate(() => document.body.appendChild(document.createElement("dialog")).show());
    coordinator.digest = "second";
    await reconnect(coordinator, page);
    await page.clock.runFor(2000);
    assert.equal(loads(), 1);

    await Promise.all([page.waitForEvent("load"), page.evaluate(() => document.querySelector("dialog").close())]);
    await connection(page, "live");
    assert.equal(new URL(page.url()).hash, "#/nowhere?kept=1");
    assert.equal(coordinator.counts["POST v1/session"], 1);

    // During a rolling upgrade, the next stream may reach a coordinator of the old version.
    coordinator.digest = "first";
    await reconnect(coordinator, page);
    await page.clock.runFor(2000);
    assert.equal(loads(), 2);
  });

  test("a view that fails leaves the navigation working", async (t) => {
    const objects = { cluster: { cluster: {} }, machine: { den: {} }, link: {}, deployment: {}, history: {} };
    const { page } = await start(t, { objects }, "/");
    await heading(page, "This view failed");
    await press(page, page.getByRole("navigation").getByRole("link", { name: "History" }));
    await heading(page, "History");
  });
});

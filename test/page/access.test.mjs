// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { audit, copyWith, launch, openPage, press, settle, show, signIn, tabTo } from "./harness/browser.mjs";
import { Cluster, freeAddress, until } from "./harness/cluster.mjs";
import { isFullRun, slowTest } from "./harness/selection.mjs";

let cluster, browser, phoneAddress;

before(async () => {
  phoneAddress = await freeAddress();
  const coordinatorArgs = ["--page-listen", phoneAddress];
  const coordinatorEnv = { DISTORCH_PAGE_ORIGINS: "https://distorch.example.com" };
  [cluster, browser] = await Promise.all([Cluster.start({ machines: 0, coordinatorArgs, coordinatorEnv }), launch()]);
});
after(() => Promise.all([browser?.close(), cluster?.stop()]));

async function redeem(link, base = new URL(link).origin) {
  const body = JSON.stringify({ code: new URL(link).hash.slice(1) });
  return (await fetch(`${base}/v1/session`, { method: "POST", body })).json();
}

function call(base, session, method, path) {
  return fetch(base + path, { method, headers: { Authorization: `Bearer ${session.token}` } });
}

test("a machine is invited by keyboard and followed until it is ready", async () => {
  const page = await signIn(browser, cluster);
  await show(page, "#/add?system=linux");
  if (isFullRun) assert.deepEqual(await audit(page, "add-new"), []);
  await press(page, page.getByRole("button", { name: "Create the command" }));
  await page.getByText("Other machines cannot reach this cluster. To let them join,").waitFor();
  await tabTo(page, page.getByRole("radio", { name: "Linux" }));
  await page.keyboard.press("ArrowLeft");
  await page.getByText("Paste this into PowerShell").waitFor();
  await page.getByText("Copy distorch-windows-amd64.zip to the new machine").waitFor();
  await press(page, page.getByText("If nothing happens"));
  assert.deepEqual(await audit(page, "add-waiting"), []);

  const copied = await copyWith(page, page.getByRole("button", { name: "the command that joins the cluster" }));
  const [, token] = /^'(distorch-join-1\.[^']+)' \| distorch agent --join-file -$/.exec(copied);
  await cluster.addMachine(1, { token });
  await page.locator(".page-answer", { hasText: "den is ready." }).waitFor();
  assert.equal(await page.getByText(token).count(), 0);
  if (isFullRun) assert.deepEqual(await audit(page, "add-ready"), []);
});

test("a new command ends the previous one, and a sign-out that fails names the valid session", async () => {
  const page = await signIn(browser, cluster);
  const listNames = async () => JSON.parse(await cluster.command("token", "list", "-o", "json")).map((t) => t.name);
  async function create(label) {
    const isCreation = (response) => response.url().endsWith("/v1/invites");
    const button = page.getByRole("button", { name: label });
    const [response] = await Promise.all([page.waitForResponse(isCreation), button.click()]);
    return `join:${(await response.json()).id}`;
  }
  await show(page, "#/add?system=linux");
  const first = await create("Create the command");
  assert.ok((await listNames()).includes(first));
  const second = await create("New command");
  const listed = (await listNames()).filter((name) => name === first || name === second);
  assert.deepEqual(listed, [second]);

  await page.route("**/v1/session", (route) => route.abort());
  await page.getByRole("button", { name: "Sign out" }).click();
  await page.getByRole("heading", { name: "Your session could not be revoked" }).waitFor();
  const [, name] = /distorch token revoke (page-[0-9a-f]{10})/.exec(await page.locator("main").textContent());
  assert.ok((await listNames()).includes(name));
});

slowTest("an expired command offers a new one", async () => {
  const page = await signIn(browser, cluster);
  await page.route("**/v1/invites/*", (route) => route.fulfill({ json: { state: "expired", expires: new Date() } }));
  await show(page, "#/add?system=nonsense");
  await press(page, page.getByRole("button", { name: "Create the command" }));
  await page.getByRole("button", { name: "Create a new command" }).waitFor();
  assert.deepEqual(await audit(page, "add-expired"), []);
});

slowTest("a link works once, and a session without the scope cannot invite", async () => {
  const link = await cluster.link("--scopes", "watch");
  const page = await openPage(browser, `${link}/add`);
  await page.getByText("This session may not invite machines.").waitFor();
  await settle(page);
  assert.deepEqual(await audit(page, "add-no-scope"), []);
  assert.match((await redeem(link)).error.message, /already used/);
  assert.deepEqual(await page.context().cookies(), []);
});

slowTest("the browser is started on a private file that signs it in", async (t) => {
  const script = join(cluster.dir, "browser.sh");
  const argument = join(cluster.dir, "argument");
  writeFileSync(script, `printf %s "$1" > ${argument}.part && mv ${argument}.part ${argument}`);
  const child = spawn(cluster.binary, ["open"], { env: { ...cluster.env, BROWSER: `sh ${script}` }, stdio: "ignore" });
  t.after(() => child.kill("SIGKILL"));
  await until("the browser to start", () => existsSync(argument));
  const file = readFileSync(argument, "utf8");
  const page = await openPage(browser, `file://${file}`);
  await page.getByRole("button", { name: "Sign out" }).waitFor();
  assert.doesNotMatch(page.url(), /[0-9a-f]{32}/);
  child.kill("SIGINT");
  assert.deepEqual(await once(child, "exit"), [0, null]);
  assert.equal(existsSync(file), false);
});

test("a connection line opens a session that only watches and ends with the line", async () => {
  const file = join(cluster.dir, "line.txt");
  // The coordinator learns of tokens in order, so it knows the first once it knows the second.
  const line = await cluster.command("token", "create", "--client", "wall", "--scopes", "watch,run");
  writeFileSync(file, await cluster.command("token", "create", "--client", "pack"));
  const refusal = () => cluster.command("open", "--print", "--connection-file", file).catch(String);
  await until("the refusal of a line without the scope", async () => /has no scope watch/.test(await refusal()));

  writeFileSync(file, line);
  const link = await cluster.link("--connection-file", file);
  const base = new URL(link).origin;
  const session = await redeem(link);
  assert.deepEqual(session.scopes, ["watch"]);
  assert.match(await cluster.command("token", "list"), /wall-page-\w+ +watch /);
  assert.equal((await fetch(`${base}/v1/nodes`)).status, 401, "the proxy added the line's token");
  assert.equal((await call(base, session, "GET", "/v1")).status, 200);
  const stream = await call(base, session, "GET", "/v1/watch");
  await cluster.command("token", "revoke", "wall");
  await stream.text(); // ends when the coordinator has seen the revocation
  assert.equal((await call(base, session, "GET", "/v1")).status, 401);
});

test("--url and --phone print links that work, or name the missing setting", async () => {
  const { link } = JSON.parse(await cluster.command("open", "--url", "https://distorch.example.com/gpu", "-o", "json"));
  assert.match(link, /^https:\/\/distorch\.example\.com\/gpu\/#[0-9a-f]{32}$/);
  assert.deepEqual((await redeem(link, `http://${phoneAddress}`)).scopes, ["watch"]);
  await assert.rejects(cluster.command("open", "--url", "https://other.example.com"), /page\.origins/);
  await assert.rejects(cluster.command("open", "--phone"), /--page-listen/); // it listens on loopback
});

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { audit, launch, press, show, signIn, tabTo } from "./harness/browser.mjs";
import { Cluster } from "./harness/cluster.mjs";
import { slowTest } from "./harness/selection.mjs";

const GiB = 2 ** 30;
let browser, cluster, page;

before(async () => {
  [browser, cluster] = await Promise.all([launch(), Cluster.start({ machines: 2 })]);
  await cluster.deploy();
  page = await signIn(browser, cluster);
});

after(async () => {
  await browser?.close();
  await cluster?.stop();
});

const row = (name, on = page) =>
  on.locator(".cluster-machine", { has: on.getByRole("button", { name: new RegExp(`^${name}`) }) });

/** Presses a button and confirms its dialog, by keyboard. It returns the dialog's command. */
async function confirm(label) {
  await press(page, page.getByRole("button", { name: label, exact: true }));
  const dialog = page.getByRole("dialog");
  const command = await dialog.locator(".command code").textContent();
  await press(page, dialog.getByRole("button", { name: label, exact: true }));
  await dialog.waitFor({ state: "hidden" });
  return command;
}

test("shows memory by owner, links and utilisation", async () => {
  await page.getByText("Both machines are ready. 1 model is loaded.").waitFor();
  await row("den")
    .getByRole("img", { name: /^demo .* free$/ })
    .first()
    .waitFor();
  await page.locator(".cluster-matrix td", { hasText: "demo" }).waitFor();
  cluster.startRun();
  await row("den")
    .getByText(/Computes [1-9]\d*\s% of the time/)
    .waitFor();
  await cluster.kill("run");
});

test("cordons and uncordons a machine by keyboard", async () => {
  await press(page, page.getByRole("button", { name: /^den/ }));
  await row("den")
    .getByText(/planned, .* in use/)
    .first()
    .waitFor();
  assert.equal(await confirm("Cordon"), "distorch cordon den");
  await page.getByText("1 of 2 machines is ready.").waitFor();
  assert.match(await cluster.command("nodes"), /den .*cordoned/);
  assert.deepEqual(await audit(page, "cluster-details"), []);
  await confirm("Uncordon");
  await page.getByText("Both machines are ready.").waitFor();
});

test("a drain that cannot finish gives the reason", async () => {
  await confirm("Drain");
  await row("den").getByText("The drain cannot finish, because demo stays on den.").waitFor();
  await row("den").getByText("it is pinned there").waitFor();
  assert.deepEqual(await audit(page, "cluster-drain"), []);
  await confirm("Uncordon");
  await row("den").getByText("The drain cannot finish").waitFor({ state: "detached" });
});

test("shows the allocatable memory of `distorch nodes`", async () => {
  const [, allocatable, total] = /^den .* (\d+) MiB of (\d+) MiB/m.exec(await cluster.command("nodes"));
  await row("den").getByText(`free of ${total} MiB · ${allocatable} MiB allocatable`).waitFor();
});

test("a session that only watches has disabled buttons", async (t) => {
  const watcher = await signIn(browser, cluster, { args: ["--scopes", "watch", "--view", "?machine=den"] });
  t.after(() => watcher.context().close());
  await watcher.locator('[data-connection="live"]').waitFor();
  assert.ok(await watcher.getByRole("button", { name: "Cordon", exact: true }).isDisabled());
});

slowTest("checks a machine, and forgets it when it is missing", async () => {
  await cluster.command("undeploy", "demo");
  await row("den").getByText("No model is loaded").waitFor();
  await confirm("Check");
  await row("den")
    .getByText(/^Found /)
    .waitFor();
  await cluster.kill("den", "SIGTERM");
  await page.getByText("den is missing.").waitFor();
  assert.deepEqual(await audit(page, "cluster-missing"), []);
  await confirm("Forget");
  await page.getByText("The only machine, studio, is ready.").waitFor();
  assert.doesNotMatch(await cluster.command("nodes"), /den/);
});

/** Opens a page that receives a prepared snapshot, and no changes. */
async function openSnapshot(machines, links, summary) {
  const other = await signIn(browser, cluster);
  const objects = {
    cluster: {
      cluster: {
        ...{ headline: "A prepared cluster.", troubles: [], coordinators: [], link_summary: "", omitted_links: 0 },
        ...{ machines: machines.length, registered: machines.length, all_links: machines.length <= 12, ...summary },
      },
    },
    machine: Object.fromEntries(machines.map((m) => [m.name, m])),
    link: Object.fromEntries(links.map((l) => [`${l.from}>${l.to}`, l])),
    deployment: {},
    history: {},
  };
  await other.addInitScript((objects) => {
    const realFetch = window.fetch;
    window.fetch = async (...args) => {
      const response = await realFetch(...args);
      if (!response.url.includes("/v1/watch")) return response;
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      let text = "";
      while (!text.includes("\n\n")) text += (await reader.read()).value;
      const snapshot = { ...JSON.parse(/^data: (.*)$/m.exec(text)[1]), objects };
      const event = new TextEncoder().encode(`event: snapshot\ndata: ${JSON.stringify(snapshot)}\n\n`);
      return new Response(new ReadableStream({ start: (stream) => stream.enqueue(event) }), {
        headers: response.headers,
      });
    };
  }, objects);
  await other.reload();
  await other.getByText(objects.cluster.cluster.headline).waitFor();
  return other;
}

function memory(total, ...owners) {
  return {
    total_bytes: total * GiB,
    owners,
    free_bytes: owners.reduce((free, owner) => free - owner.bytes, total * GiB),
  };
}

const model = (name, planned, used) => ({
  kind: "deployment",
  name,
  bytes: planned * GiB,
  planned_bytes: planned * GiB,
  used_bytes: used * GiB,
});

function machine(name, hardware, gpus, ram = memory(64)) {
  const deployments = [...new Set([...gpus, ram].flatMap((m) => m.owners.flatMap((owner) => owner.name ?? [])))];
  const devices = gpus.map((memory, i) => ({
    name: `cuda:${i}`,
    model: hardware,
    kind: "cuda",
    in_ram: false,
    memory,
    utilisation: 0.76 + i / 10,
    deployments,
  }));
  return {
    name,
    id: name,
    state: "ready",
    hardware,
    nic_bytes_per_second: 1.17e9,
    devices,
    ram,
    deployments,
    unused_gpus: [],
    quarantines: [],
    model_files: 4,
  };
}

const link = (from, to, more) => ({
  from,
  to,
  bytes_per_second: 1.17e9,
  latency_seconds: 0.0002,
  measured: true,
  deployments: [],
  waits: [],
  ...more,
});

test("keeps names as text, with several GPUs and with none", async () => {
  const hostile = "<img src=x>\u001b[31m\u202eevil";
  const machines = [
    machine(
      "studio",
      "RTX 4090",
      [
        memory(
          24,
          model("wan", 18, 15),
          { kind: "lent", bytes: 3 * GiB },
          { kind: "others", bytes: GiB },
          { kind: "reserve", bytes: GiB },
        ),
      ],
      memory(64, model("wan", 12, 12)),
    ),
    machine("den", "2 × RTX 3090", [
      memory(24, model("wan", 22, 22)),
      memory(24, model("wan", 9, 9), model("z-image", 12, 12)),
    ]),
    machine("nas", "CPU only", [], memory(128, { ...model("wan", 30, 30), kind: "donated" })),
    machine(hostile, hostile, [memory(12, model(hostile, 6, 6))]),
  ];
  const links = machines.flatMap((a) => machines.flatMap((b) => (a === b ? [] : link(a.name, b.name))));
  Object.assign(links[0], { deployments: ["wan"], waits: [{ deployment: "wan", share: 0.23 }] });
  const other = await openSnapshot(machines, links, { link_summary: `${hostile} waits.` });
  await show(other, "#/?machine=studio");
  assert.equal(await other.locator("main img").count(), 0);
  const text = await other.locator("main").textContent();
  assert.ok(text.includes("<img src=x><U+001B>[31m<U+202E>evil") && !text.includes("\u202e"));
  assert.equal(await row("den", other).locator(".cluster-memory .bar").count(), 2);
  await row("nas", other).getByText("98 GiB free of 128 GiB of RAM").waitFor();
  assert.deepEqual(await audit(other, "cluster-mixed"), []);
  await show(other, "#/?machine=%3Cb%3Enothing");
  await other.getByText("The cluster has no machine named “<b>nothing”.").waitFor();
  await other.close();
});

slowTest("groups and filters 64 machines", async () => {
  const machines = Array.from({ length: 64 }, (_, i) =>
    machine(
      `gpu-${i + 1}`,
      i % 4 ? "RTX 4090" : "2 × L40S",
      i % 4 ? [memory(24, ...(i % 3 ? [model("wan", 20, 17)] : []))] : [memory(48, model("flux", 30, 30)), memory(48)],
    ),
  );
  machines[5] = { ...machines[5], state: "missing", devices: [], deployments: [], ram: undefined, hardware: undefined };
  const links = machines.slice(0, 9).map((m, i) => link(m.name, machines[i + 1].name, { deployments: ["wan"] }));
  const other = await openSnapshot(machines, links, {});
  assert.deepEqual(await other.locator(".cluster-compact h3").allTextContents(), [
    "Not ready 1",
    "2 × L40S 16",
    "RTX 4090 47",
  ]);
  assert.deepEqual(await audit(other, "cluster-many"), []);
  await tabTo(other, other.getByRole("searchbox"));
  await other.keyboard.type("l40s gpu-1");
  await other.getByText("3 of 64 machines").waitFor();
  await other.close();
});

slowTest("explains an empty cluster, and one whose machines are all missing", async () => {
  const empty = await openSnapshot([], [], {});
  await empty.getByText("The cluster has no machines yet").waitFor();
  assert.deepEqual(await audit(empty, "cluster-empty"), []);
  await empty.close();
  await cluster.kill("studio", "SIGTERM");
  await page.getByText("The only machine, studio, is missing.").waitFor();
  assert.equal(await page.getByRole("link", { name: "Plan with these machines" }).count(), 0);
  assert.deepEqual(await audit(page, "cluster-all-missing"), []);
});

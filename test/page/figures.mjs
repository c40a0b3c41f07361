// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Measures the dashboard for `go run ./bench page`, and prints the measurements as JSON.
//
//   node test/page/figures.mjs ROUNDS

import { setTimeout as sleep } from "node:timers/promises";
import { launch, signIn } from "./harness/browser.mjs";
import { Cluster, machineName } from "./harness/cluster.mjs";

const machines = 64;
const roundSeconds = 3;
const rounds = Number(process.argv[2]);

/** Returns the seconds from a reload without cache until the last machine is painted, and the bytes of the page. */
async function measureFirstView(page, protocol) {
  await protocol.send("Network.clearBrowserCache");
  await page.reload({ waitUntil: "commit" });
  return page.evaluate(
    async (name) => {
      const frame = () => new Promise(requestAnimationFrame);
      while (!document.body?.textContent.includes(name)) await frame();
      await frame();
      const seconds = performance.now() / 1000;
      const files = performance.getEntries().filter((entry) => entry.encodedBodySize && !entry.name.includes("/v1"));
      return { seconds, bytes: files.reduce((sum, entry) => sum + entry.encodedBodySize, 0) };
    },
    machineName(machines - 1),
  );
}

/** Returns the share of one core that the page's process uses. */
async function measureUpdates(protocol) {
  const cpuSeconds = async () => {
    const { metrics } = await protocol.send("Performance.getMetrics");
    return metrics.find(({ name }) => name === "ProcessTime").value;
  };
  const [cpuBefore, timeBefore] = [await cpuSeconds(), performance.now()];
  await sleep(roundSeconds * 1000);
  return ((await cpuSeconds()) - cpuBefore) / ((performance.now() - timeBefore) / 1000);
}

const cluster = await Cluster.start({ machines });
const browser = await launch();
try {
  await cluster.deploy();
  const page = await signIn(browser, cluster);
  const protocol = await page.context().newCDPSession(page);
  await protocol.send("Performance.enable");
  const views = [];
  for (let round = 0; round < rounds; round++) views.push(await measureFirstView(page, protocol));
  cluster.startRun("demo", "--steps", "200", "--count", "50");
  await sleep(roundSeconds * 1000);
  const shares = [];
  for (let round = 0; round < rounds; round++) shares.push(await measureUpdates(protocol));
  const seconds = views.map((view) => view.seconds);
  console.log(
    JSON.stringify({ machines, page_bytes: views[0].bytes, first_view_seconds: seconds, core_shares: shares }),
  );
} finally {
  await browser.close();
  await cluster.stop();
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Makes the screenshots of README and the manual from a real cluster with simulated GPUs.
//
//   node test/page/screenshots.mjs [FOLDER]

import { join } from "node:path";
import { launch, setVariant, show, signIn } from "./harness/browser.mjs";
import { Cluster, root } from "./harness/cluster.mjs";

const folder = process.argv[2] ?? join(root, "docs/img");
const shots = [
  { name: "cluster", address: "#/", scheme: "light" },
  { name: "deployment", address: "#/deployments/demo", scheme: "dark" },
  { name: "planner", address: "#/planner?from=example", scheme: "light" },
];

const cluster = await Cluster.start({ machines: 3 });
const browser = await launch();
try {
  await cluster.deploy();
  await cluster.run();
  const page = await signIn(browser, cluster);
  await cluster.run("demo", "--cfg", "3");
  for (const { name, address, scheme } of shots) {
    await setVariant(page, { scheme, width: 1280 });
    await show(page, address);
    await page.screenshot({ path: join(folder, `dashboard-${name}.png`) });
  }
} finally {
  await browser.close();
  await cluster.stop();
}

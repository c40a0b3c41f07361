// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Makes the screenshots of README and the manual from a real cluster with simulated GPUs.
// Compress them with optipng before you commit them, because TestTreeSize limits the binary files.
//
//   node test/page/screenshots.mjs [FOLDER]

import { join } from "node:path";
import { launch, setVariant, show, signIn } from "./harness/browser.mjs";
import { Cluster, root } from "./harness/cluster.mjs";

const folder = process.argv[2] ?? join(root, "docs/img");
const shots = [
  { name: "cluster", address: "#/", scheme: "light" },
  { name: "deployment", address: "#/deployments/demo", scheme: "dark" },
  {
    name: "planner",
    address:
      "#/planner?v=1&machine=studio&gpu=rtx3090&ram=64&machine=den&gpu=rtx3090&ram=64&network=10gbps&model=wan2.1-14b&format=fp8&steps=4&negative=no",
    scheme: "light",
  },
];

const cluster = await Cluster.start({ machines: 0 });
const browser = await launch();
try {
  // Two machines, so that each has a core of its own even on a small computer.
  for (const [index, memory] of ["192MiB", "128MiB"].entries()) {
    await cluster.addMachine(index, { devices: [`sim:0 memory=${memory} h2d=400MB/s threads=1`] });
  }
  await cluster.deploy("demo", "--workload", "1024x1024,tokens=5", "--split", "tokens");
  const page = await signIn(browser, cluster);
  await cluster.run("demo", "--steps", "24");
  await page.waitForTimeout(2500); // the agents are sampled every 2 s
  for (const { name, address, scheme } of shots) {
    await setVariant(page, { scheme, width: 1280 });
    await show(page, address);
    await page.screenshot({ path: join(folder, `dashboard-${name}.png`) });
  }
} finally {
  await browser.close();
  await cluster.stop();
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Saves screenshots of views of a real cluster, and prints their problems. The page's files come
// from this checkout, so only a change of Go code needs a new binary.
//
//   node test/page/look.mjs [--distorch BIN] [--machines 3] [--run] [--kill den] [--all] [--out DIR] '#/' ...
//
// --run deploys the demo model and generates an image. --kill ends that machine afterwards.
// --all shows light and dark at both widths instead of two of these four variants.

import { join } from "node:path";
import { parseArgs } from "node:util";
import { audit, launch, show, signIn } from "./harness/browser.mjs";
import { Cluster, root, until } from "./harness/cluster.mjs";

const { values, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    distorch: { type: "string" },
    machines: { type: "string", default: "3" },
    run: { type: "boolean", default: false },
    kill: { type: "string" },
    all: { type: "boolean", default: false },
    out: { type: "string", default: "out/page" },
  },
});

const cluster = await Cluster.start({ machines: Number(values.machines), binary: values.distorch });
const browser = await launch();
try {
  const page = await signIn(browser, cluster, { bundle: join(root, "internal/page/bundle") });
  if (values.run) {
    await cluster.deploy();
    await cluster.run("demo", "--check-every", "4");
  }
  if (values.kill) {
    await cluster.kill(values.kill);
    await until(`${values.kill} to be missing`, async () => (await cluster.command("nodes")).includes("missing"));
  }
  for (const address of positionals.length > 0 ? positionals : ["#/"]) {
    await show(page, address);
    const name = address.replace(/\W+/g, "-").replace(/^-|-$/g, "") || "cluster";
    const problems = await audit(page, name, { out: values.out, all: values.all });
    console.log(problems.join("\n") || `${name}: no problems`);
  }
} finally {
  await browser.close();
  await cluster.stop();
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readdirSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { audit, launch, openPage, settle } from "./harness/browser.mjs";
import { root, until } from "./harness/cluster.mjs";
import { slowTest } from "./harness/selection.mjs";

slowTest("quickstart --open shows its cluster until Ctrl-C", async (t) => {
  const dir = mkdtempSync(join(tmpdir(), "distorch-page-"));
  t.after(() => rmSync(dir, { recursive: true }));
  // Without a display the command starts no browser, and prints its link.
  const child = spawn(
    process.env.DISTORCH_BIN ?? join(root, "bin/distorch"),
    ["quickstart", "--open", "--agents", "2"],
    {
      cwd: dir,
      env: { TMPDIR: dir, HOME: dir, DISTORCH_TEST_RATES: "fixed" },
      stdio: ["ignore", "pipe", "ignore"],
    },
  );
  t.after(() => child.kill("SIGINT"));
  let output = "";
  child.stdout.on("data", (data) => {
    output += data;
  });
  const [link] = await until("the link", () => output.match(/http:\/\/127\.0\.0\.1:\d+\/#[0-9a-f]{32}/));

  const browser = await launch();
  t.after(() => browser.close());
  const page = await openPage(browser, link);
  await page.getByText("demo-2").first().waitFor();
  await settle(page);
  assert.deepEqual(await audit(page, "quickstart"), []);

  child.kill("SIGINT");
  assert.deepEqual(await once(child, "exit"), [0, null]);
  assert.deepEqual(
    readdirSync(dir).filter((file) => file.startsWith("distorch-quickstart")),
    [],
  );
});

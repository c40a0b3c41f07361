// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { root } from "./cluster.mjs";

/** Imports a module of the page that has no imports. Node.js 20 cannot import TypeScript, so it is compiled first. */
export function importSource(path) {
  const dir = mkdtempSync(join(tmpdir(), "distorch-source-"));
  const options = ["--ignoreConfig", "--noCheck", "--target", "es2023", "--module", "preserve", "--outDir", dir];
  execFileSync(join(root, ".cache/page/node_modules/.bin/tsc"), [...options, join(root, "internal/page/src", path)]);
  const code = readFileSync(join(dir, `${basename(path, ".ts")}.js`), "base64");
  rmSync(dir, { recursive: true });
  return import(`data:text/javascript;base64,${code}`);
}

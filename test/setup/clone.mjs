// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// README's installation of the node pack: a clone of the working tree, and the command that builds the program.

import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { pathToFileURL } from "node:url";
import { root } from "../page/harness/cluster.mjs";

/** Runs a program outside the PCs, and returns its output. */
export function run([program, ...args], options = {}) {
  return execFileSync(program, args, { encoding: "utf8", cwd: root, ...options }).trim();
}

/** Commits the working tree, with its uncommitted changes, to a separate repository. */
export function publishTree(repository) {
  run(["git", "init", "--quiet", "--bare", repository]);
  const git = ["git", "--git-dir", repository, "--work-tree", root];
  run([...git, "add", "--all"]);
  run([...git, "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--allow-empty", "-qm", "next"]);
}

/** terminal has the options of a process in ComfyUI's folder custom_nodes. */
export function cloneTree(repository, terminal) {
  run(["git", "clone", "--quiet", pathToFileURL(repository).href, "distorch"], terminal);
}

/** Returns Go's variables for a PC without internet. It downloads Go from this machine, and shares the caches. */
export function shareGo() {
  const env = JSON.parse(run(["go", "env", "-json", "GOCACHE", "GOMODCACHE"]));
  const { version } = JSON.parse(readFileSync(join(root, "internal/build/toolchain.json"), "utf8"));
  const system = run(["go", "env", "GOOS", "GOARCH"]).replace("\n", "-");
  run(["go", "mod", "download", `golang.org/toolchain@v0.0.1-${version}.${system}`]);
  return { ...env, GOPROXY: pathToFileURL(join(env.GOMODCACHE, "cache/download")).href };
}

/** Runs the build command that the clone's README has. */
export function buildProgram(terminal) {
  const readme = readFileSync(join(terminal.cwd, "distorch/README.md"), "utf8");
  run(["/bin/sh", "-c", readme.match(/go -C [^`]*/)[0]], terminal);
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// The requests that another device sends to a PC's ComfyUI.

import { cpSync, mkdirSync, symlinkSync } from "node:fs";
import { join } from "node:path";
import { root } from "../page/harness/cluster.mjs";

export const proxyPort = 8190;

/** Puts the files of a clone that ComfyUI reads into custom_nodes. */
export function cloneRepository(pc) {
  const clone = join(pc.comfyUI, "custom_nodes/distorch");
  mkdirSync(clone, { recursive: true });
  for (const name of ["__init__.py", "go.mod"]) cpSync(join(root, name), join(clone, name));
  symlinkSync(join(root, "comfyui"), join(clone, "comfyui"));
  pc.writeSettings();
}

/** Starts a proxy that forwards TCP to the PC's ComfyUI, and so adds no header. */
export function startProxy(pc) {
  const script = `net.createServer((visitor) => {
    stream.pipeline(visitor, net.connect(8188, "127.0.0.1"), visitor, () => {});
  }).listen(${proxyPort}, "${pc.address}", () => console.log("listening"))`;
  return pc.start([process.execPath, "-e", script], /listening/);
}

/** Returns the status and the text of a request from a PC. Without a body, it is a GET. */
export function send(pc, url, { body, header = "Accept: */*" } = {}) {
  const flags = ["--silent", "--noproxy", "*", "--write-out", "%{http_code}", "-H", header];
  const output = pc.run("curl", ...flags, ...(body === undefined ? [] : ["--json", body]), url);
  return { status: Number(output.slice(-3)), text: output.slice(0, -3) };
}

/** Returns a well-formed connection line for a port of the PC on which nothing listens. */
export function makeLine(token) {
  return `distorch1.${Buffer.from(JSON.stringify({ a: ["127.0.0.1:1"], ca: "", t: token })).toString("base64url")}`;
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Local imitations of GitHub, Comfy's Registry and PyPI, from which a PC installs distorch's own ComfyUI.

import { mkdirSync, symlinkSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { root } from "../page/harness/cluster.mjs";
import { run } from "./clone.mjs";
import { python } from "./household.mjs";

const proxyPort = 8191;
const hosts = ["github.com", "api.comfy.org", "cdn.example.com"];

/** Runs as a program on the PC. It is a proxy that forwards nothing, and answers each https request from a folder. */
function serve(folder, port) {
  const { existsSync, readFileSync } = require("node:fs");
  const identity = { key: readFileSync(`${folder}/key.pem`), cert: readFileSync(`${folder}/certificate.pem`) };
  const site = require("node:https").createServer(identity, (request, response) => {
    const file = `${folder}/${request.headers.host}${request.url}`;
    console.log(file);
    if (existsSync(file)) response.end(readFileSync(file));
    else response.writeHead(404).end();
  });
  const proxy = require("node:http").createServer();
  proxy.on("connect", (_, socket) => socket.write("HTTP/1.1 200 OK\r\n\r\n", () => site.emit("connection", socket)));
  proxy.listen(port, "127.0.0.1", () => console.log("listening"));
}

/** Has the real uv on a PC install wheels that point to the tests' PyTorch, and to the libraries of a ComfyUI. */
export function provideWheels(pc, checkout) {
  const [wheels, torchPython] = [join(pc.folder, "wheels"), join(root, ".cache/venv/bin/python")];
  const site = run([torchPython, "-c", "import site; print(site.getsitepackages()[0])"]);
  run([python, join(root, "tools/python/stand_in_wheels.py"), wheels, site, join(checkout, "requirements.txt")]);
  Object.assign(pc.env, { UV_OFFLINE: "1", UV_FIND_LINKS: wheels, UV_PYTHON: torchPython });
}

export class Internet {
  /** Directs the downloads of the PC's later programs here. They fail until connect is called. */
  constructor(pc) {
    Object.assign(this, { pc, folder: join(pc.folder, "internet") });
    const [key, certificate] = ["key.pem", "certificate.pem"].map((name) => this.#makePath(name));
    const names = `subjectAltName=${hosts.map((host) => `DNS:${host}`)}`;
    const request = ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test", "-addext", names];
    run(["openssl", ...request, "-keyout", key, "-out", certificate], { stdio: "pipe" });
    Object.assign(pc.env, { HTTPS_PROXY: `http://127.0.0.1:${proxyPort}`, SSL_CERT_FILE: certificate });
  }

  connect() {
    return this.pc.start(
      [process.execPath, "-e", `(${serve})(process.argv[1], ${proxyPort})`, this.folder],
      /listening/,
    );
  }

  /** Publishes a checkout as a release of ComfyUI. */
  publishComfyUI(checkout, version) {
    symlinkSync(checkout, this.#makePath("ComfyUI"));
    const archive = this.#makePath(`github.com/Comfy-Org/ComfyUI/archive/refs/tags/v${version}.zip`);
    const omitted = ["ComfyUI/.git/*", "*/__pycache__/*", "ComfyUI/user/*"];
    run(["zip", "-qr1", archive, "ComfyUI/", "-x", ...omitted], { cwd: this.folder });
  }

  /** Publishes a node pack's folder in the Registry. */
  publishPack(folder, id, version) {
    const address = `cdn.example.com/${id}-${version}.zip`;
    run(["zip", "-qr", this.#makePath(address), ".", "-x", "__pycache__/*"], { cwd: folder });
    const answer = JSON.stringify({ downloadUrl: `https://${address}` });
    writeFileSync(this.#makePath(`api.comfy.org/nodes/${id}/install?version=${version}`), answer);
  }

  /** Returns the path of a file in this folder, and creates its parent. */
  #makePath(name) {
    const path = join(this.folder, name);
    mkdirSync(dirname(path), { recursive: true });
    return path;
  }
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// A stand-in for the coordinator, for states that a real one cannot be put into quickly.

import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { join } from "node:path";
import { root } from "./cluster.mjs";

/** The page is served below a prefix, as behind a proxy, so that an absolute path fails. */
const prefix = "/behind/proxy/";
const contentTypes = { "index.html": "text/html", "page.js": "text/javascript", "page.css": "text/css" };

export class ScriptedCoordinator {
  digest = "first";
  objects = {};
  scopes = ["watch", "operate"];
  expires = "2100-01-01T00:00:00Z";
  /** If set, every request to the API fails with this HTTP status. */
  failure = 0;
  /** The open responses of GET /v1/watch. */
  streams = new Set();
  /** The number of requests so far, by keys such as "GET v1/watch". */
  counts = {};
  #server = createServer((request, response) => this.#serve(request, response));

  static async start() {
    const coordinator = new ScriptedCoordinator();
    await once(coordinator.#server.listen(0, "127.0.0.1"), "listening");
    return coordinator;
  }

  link(view = "") {
    return `http://127.0.0.1:${this.#server.address().port}${prefix}#${"5a".repeat(16)}${view}`;
  }

  /** Sends a change to every open stream. */
  change(objects, removed = {}) {
    for (const stream of this.streams) sendEvent(stream, "change", { objects, removed });
  }

  closeStreams() {
    for (const stream of this.streams) stream.end();
    this.streams.clear();
  }

  stop() {
    this.#server.close();
    this.#server.closeAllConnections();
  }

  #serve(request, response) {
    const path = request.url.startsWith(prefix) ? request.url.slice(prefix.length) || "index.html" : request.url;
    const key = `${request.method} ${path}`;
    this.counts[key] = (this.counts[key] ?? 0) + 1;
    if (contentTypes[path]) {
      response.writeHead(200, { "Content-Type": contentTypes[path] });
      response.end(readFileSync(join(root, "internal/page/bundle", path)));
    } else if (this.failure) {
      response.writeHead(this.failure).end();
    } else if (key === "POST v1/session") {
      response.end(JSON.stringify({ token: "secret", scopes: this.scopes, expires: this.expires }));
    } else if (key === "GET v1/watch") {
      this.streams.add(response);
      response.on("close", () => this.streams.delete(response));
      response.writeHead(200, { "Content-Type": "text/event-stream" });
      sendEvent(response, "snapshot", { version: "test", page: this.digest, objects: this.objects });
    } else {
      response.writeHead(404).end();
    }
  }
}

/** Writes an event in two parts, as a network may deliver it. */
function sendEvent(stream, name, data) {
  const text = `event: ${name}\ndata: ${JSON.stringify({ time: new Date(), ...data })}\n\n`;
  stream.write(text.slice(0, 30));
  stream.write(text.slice(30));
}

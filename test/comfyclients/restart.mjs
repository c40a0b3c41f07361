// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Each npm client queues a prompt behind a batch, and restart.go kills the coordinator. After the
// restart each client must find its prompt's one image, and then run another prompt.

import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";
import { CallWrapper, ComfyApi, PromptBuilder } from "@saintno/comfyui-sdk";
import { ComfyUIClient } from "comfy-ui-client";
import WebSocket from "ws";
import { assert, check, host, json, png, url } from "./shared.mjs";

const { Client } = createRequire(import.meta.url)("@stable-canvas/comfyui-client");

const graph = () => ({
  1: {
    class_type: "EmptyImage",
    inputs: { width: 16, height: 8, batch_size: 1, color: Math.floor(Math.random() * 0xffffff) },
  },
  9: { class_type: "SaveImage", inputs: { images: ["1", 0], filename_prefix: "distorch-test/client" } },
});

// Returns the first true result. Errors count as false, because the coordinator is away for a while.
async function retry(attempt) {
  for (;;) {
    const result = await attempt().catch(() => null);
    if (result) return result;
    await sleep(100);
  }
}

const frames = [];
const rawId = crypto.randomUUID();
function connect() {
  const ws = new WebSocket(`ws://${host}/ws?clientId=${rawId}`);
  ws.on("message", (data, isBinary) => isBinary || frames.push(JSON.parse(data)));
  return new Promise((resolve, reject) => ws.on("open", () => resolve(ws)).on("error", reject));
}

const socket = await connect();
const killed = new Promise((resolve) => socket.on("close", resolve));
const saintno = new ComfyApi(url, ComfyApi.generateId(), { customWebSocketImpl: WebSocket, forceWs: true });
await saintno.init().waitForReady();
const saintnoReconnected = new Promise((resolve) => saintno.on("reconnected", resolve));
const stable = new Client({ api_host: host, WebSocket, clientId: crypto.randomUUID() });
const simple = new ComfyUIClient(host, crypto.randomUUID());
await Promise.all([stable.connect(), simple.connect()]);

// history reads a prompt's entry. next runs another prompt and returns the number of its images.
const clients = {
  ws: {
    queue: async () => (await json("/prompt", { prompt: graph(), client_id: rawId })).body,
    history: async (id) => (await json(`/history/${id}`)).body[id],
    async next(id) {
      const count = (type, prompt) => frames.filter((f) => f.type === type && f.data.prompt_id === prompt).length;
      const { prompt_id: second } = await this.queue();
      await retry(async () => count("execution_success", second));
      assert(
        count("executed", id) === 1 && count("execution_success", id) === 1,
        "the result came once on the new socket",
      );
      return count("executed", second);
    },
  },
  "@saintno/comfyui-sdk": {
    queue: () => saintno.appendPrompt(graph()),
    history: (id) => saintno.getHistory(id),
    async next() {
      await saintnoReconnected;
      const builder = new PromptBuilder(graph(), [], ["images"]).setOutputNode("images", "9");
      return (await new CallWrapper(saintno, builder).run()).images.images.length;
    },
  },
  "@stable-canvas/comfyui-client": {
    queue: () => stable._enqueue_prompt(graph()),
    history: async (id) => (await stable.getHistory()).History.find((entry) => entry.prompt[1] === id),
    next: async () => (await stable.enqueue_polling(graph())).images.length,
  },
  "comfy-ui-client": {
    queue: () => simple.queuePrompt(graph()),
    history: async (id) => (await simple.getHistory(id))[id],
    async next() {
      await simple.connect(); // it never reconnects by itself
      return (await simple.getImages(graph()))["9"].length;
    },
  },
};

await json("/settings", { npm: true }); // restart.go now submits the batch
await retry(async () => Object.keys((await json("/history?max_items=1")).body).length); // the batch runs
const queued = {};
for (const [name, client] of Object.entries(clients)) queued[name] = (await client.queue()).prompt_id;
await killed;
await retry(connect);
await retry(async () => (await json("/prompt")).body.exec_info.queue_remaining === 0);

for (const [name, client] of Object.entries(clients)) {
  await check(name, async () => {
    const entry = await client.history(queued[name]);
    assert(entry?.status.completed && entry.outputs["9"].images.length === 1, `one image in ${JSON.stringify(entry)}`);
    const image = await fetch(`${url}/view?${new URLSearchParams(entry.outputs["9"].images[0])}`);
    assert(png(await image.arrayBuffer()), "the image is a PNG");
    assert((await client.next(queued[name])) === 1, "the next prompt has one image");
  });
}
setTimeout(() => process.exit(), 100);

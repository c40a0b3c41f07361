// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// A setup manager that a test drives through its pipe, as the node pack does. It needs no ComfyUI.

import { once } from "node:events";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { root, until } from "../page/harness/cluster.mjs";
import { python } from "./household.mjs";

export class ManagerPipe {
  #process;
  #lines;

  constructor(pc) {
    this.#process = pc.spawn([join(root, "bin/distorch"), "setup", "--pipe"], ["pipe", "pipe", "inherit"]);
    this.#lines = createInterface({ input: this.#process.stdout })[Symbol.asyncIterator]();
    this.#process.stdin.write(`${JSON.stringify({ python, comfyui: pc.folder })}\n`);
  }

  async #ask(action = "") {
    this.#process.stdin.write(`${JSON.stringify({ action })}\n`);
    return JSON.parse((await this.#lines.next()).value);
  }

  /** Waits for a button, and clicks it. */
  async click(label) {
    const find = async () => (await this.#ask()).screen.actions.find((action) => action.label === label);
    await this.#ask((await until(`the button "${label}"`, find)).id);
  }

  /** Waits for a screen whose title matches. onPoll runs before each look at the screen. */
  see(title, onPoll = () => {}) {
    return until(`a screen with the title ${title}`, async () => {
      onPoll();
      return title.test((await this.#ask()).screen.title);
    });
  }

  async close() {
    this.#process.stdin.end();
    await once(this.#process, "exit");
  }
}

// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// Prints the text of web/check.js's result for a faster shared image.

import { readFileSync } from "node:fs";

const listeners = {};

function element(_tag, _properties, ...children) {
  return { append: (...more) => children.push(...more), toString: () => children.join("") };
}

function openDialog(_title, content) {
  console.log(content.join(""));
  return { classList: new Set() };
}

Object.assign(globalThis, {
  api: { addEventListener: (name, listener) => Object.assign(listeners, { [name]: listener }) },
  app: { registerExtension: (extension) => extension.setup() },
  element,
  openDialog,
});
const source = readFileSync(new URL("../web/check.js", import.meta.url), "utf8").replace(/^import [^;]*;/gm, "");
await import(`data:text/javascript,${encodeURIComponent(source)}`);
listeners.distorch_check({ detail: { verdict: "Passed", rows: [{ name: "ComfyUI alone" }], offers_sharing: true } });

// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The sidebar's list of past prompts. It only draws the view's entries.

import { api } from "../../scripts/api.js";
import { element, isolated, redrawOnChange } from "./sidebar_elements.js";
import { mountKeyed } from "./view.js";

/** @typedef {import("./view.js").PastPrompt} PastPrompt */

// A long file name is cut in its middle, because ComfyUI's counter and the extension are at its end.
const TAIL_CHARACTERS = 11;

/** @param {PastPrompt} prompt */
function drawThumbnail({ thumbnail, title }) {
  if (!thumbnail) return element("div", "distorch-thumbnail");
  const href = api.apiURL(thumbnail);
  const image = Object.assign(document.createElement("img"), { loading: "lazy", decoding: "async", alt: "" });
  const link = Object.assign(element("a", "distorch-thumbnail", image), { href, target: "_blank", rel: "noopener" });
  link.ariaLabel = `Open ${isolated(title).textContent}`;
  image.onerror = () => link.replaceWith(element("div", "distorch-thumbnail")); // The user has deleted the file.
  image.src = href;
  return link;
}

/** @param {PastPrompt} prompt */
function drawTitle({ title, more_files: moreFiles }) {
  const characters = [...title];
  const tail = characters.splice(-TAIL_CHARACTERS).join("");
  const head = element("b", "distorch-one-line", isolated(characters.join("")));
  const parts = [head, element("b", "", isolated(tail)), element("span", "distorch-soft", moreFiles)];
  return Object.assign(element("p", "distorch-file", ...parts), { title: isolated(title).textContent });
}

/** @param {PastPrompt} prompt */
function drawTime({ unix_time: unixTime, duration }) {
  const end = new Date(1000 * unixTime);
  const time = element("time", "", end.toLocaleTimeString());
  Object.assign(time, { dateTime: end.toISOString(), title: end.toLocaleString() });
  return element("p", "distorch-soft", time, ` · ${duration}`);
}

/** @param {PastPrompt} prompt */
function drawPrompt(prompt) {
  const gpus = element("p", "distorch-one-line", isolated(prompt.gpus));
  gpus.title = gpus.textContent ?? "";
  return [
    drawThumbnail(prompt),
    element("div", "", drawTitle(prompt), gpus, drawTime(prompt)),
    element("p", "distorch-soft", isolated(prompt.reason)),
    element("p", "distorch-soft distorch-limit", ...(prompt.warning ? [isolated(prompt.warning)] : [])),
  ];
}

/** Returns the list, and the function that updates it. An entry keeps its elements, so its image loads only once. */
export function mountPastPrompts() {
  const root = element("ol", "distorch-past");
  const update = mountKeyed(root, () => {
    const entry = element("li", "");
    return { root: entry, update: redrawOnChange(entry, drawPrompt) };
  });
  return { root, update };
}

// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The parts that the dialogs of quality.js and check.js share.

import { api } from "../../scripts/api.js";

/** @typedef {Record<string, string>[]} Frames The parameters of ComfyUI's route /view for each frame. */

const FRAME_MILLISECONDS = 1000 / 16;

/**
 * Returns an element. Strings become text, never markup.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Partial<HTMLElementTagNameMap[Tag]>} properties
 * @param {(Node | string)[]} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function element(tag, properties, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

/**
 * Opens a modal dialog whose last row has the controls and Close.
 * @param {string} title
 * @param {Node[]} content
 * @param {Node[]} controls
 */
export function openDialog(title, content, controls) {
  const dialog = element("dialog", { className: "distorch-quality", ariaLabel: title });
  const close = element("button", { onclick: () => dialog.close() }, "Close");
  dialog.append(element("h2", {}, title), ...content, element("footer", {}, ...controls, close));
  dialog.onclose = () => dialog.remove();
  dialog.onkeydown = (event) => event.stopPropagation(); // ComfyUI's shortcuts would take Escape and the arrows
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/**
 * Returns the controls that step through the frames of a video.
 * @param {number} count
 * @param {number} first
 * @param {(frame: number) => Promise<unknown>} show Resolves when a frame is drawn.
 */
function frameControls(count, first, show) {
  const slider = element("input", {
    type: "range",
    ariaLabel: "Frame",
    min: "0",
    max: `${count - 1}`,
    value: `${first}`,
  });
  const playing = element("input", { type: "checkbox" });
  const position = element("span", {});
  const update = () => {
    position.textContent = `Frame ${slider.valueAsNumber + 1} of ${count}`;
    return show(slider.valueAsNumber);
  };
  let isDrawing = false;
  const timer = setInterval(async () => {
    if (!slider.isConnected) clearInterval(timer);
    if (!playing.checked || isDrawing) return;
    slider.valueAsNumber = (slider.valueAsNumber + 1) % count;
    isDrawing = true;
    await update();
    isDrawing = false;
  }, FRAME_MILLISECONDS);
  slider.oninput = update;
  update();
  return [element("label", {}, playing, " Play"), slider, position];
}

/**
 * Returns a row of images, and the controls for their frames.
 * @param {{ caption: string, frames: Frames }[]} sides
 * @param {number} first The frame to show.
 */
export function drawSides(sides, first) {
  const views = sides.map(({ caption, frames }) => {
    const image = element("img", { alt: caption });
    return { frames, image, link: element("a", { target: "_blank" }, image) };
  });
  /** @param {number} frame */
  const show = (frame) => {
    for (const { frames, image, link } of views) {
      image.src = link.href = api.apiURL(`/view?${new URLSearchParams(frames[frame])}`);
    }
    return Promise.allSettled(views.map(({ image }) => image.decode()));
  };
  show(first);
  const count = sides[0]?.frames.length ?? 0;
  const figures = views.map(({ image, link }) => element("figure", {}, link, element("figcaption", {}, image.alt)));
  return {
    images: element("div", { className: "distorch-sides" }, ...figures),
    controls: count > 1 ? frameControls(count, first, show) : [],
  };
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { PlannerCheckpoint } from "../../api.gen";
import type { Backend } from "./backend";

const maxRounds = 64;

async function readBase64(file: File, offset: number, length: number): Promise<string> {
  let bytes: Uint8Array;
  try {
    bytes = new Uint8Array(await file.slice(offset, offset + length).arrayBuffer());
  } catch {
    throw new Error("It cannot be read. It may be a folder, or it was moved or changed.");
  }
  let text = "";
  for (let i = 0; i < bytes.length; i += 8192) text += String.fromCharCode(...bytes.subarray(i, i + 8192));
  return btoa(text);
}

/**
 * Reads the byte ranges of a file that the planner asks for, which are those of its header. It
 * rejects with a message for the user if the file is not a checkpoint.
 */
export async function readCheckpoint(file: File, backend: Backend, signal: AbortSignal): Promise<PlannerCheckpoint> {
  if (file.size === 0) throw new Error("The file is empty. Its download may have failed.");
  const checkpoint: PlannerCheckpoint = { name: file.name, size_bytes: file.size, parts: [] };
  // An example's machine keeps mistakes in the user's question apart from mistakes in the file.
  const machines = backend.catalogue.examples[0]?.question.machines?.slice(0, 1);
  for (let round = 0; round < maxRounds; round++) {
    const { read } = await backend.ask({ machines, checkpoint }, signal);
    if (read.length === 0) return checkpoint;
    for (const { offset, bytes } of read)
      checkpoint.parts.push({ offset, data: await readBase64(file, offset, bytes) });
  }
  throw new Error("Its header is too large.");
}

/** Calls back with each file or folder that is dropped on the page, and returns a function that stops. */
export function watchDrops(onDrag: (active: boolean) => void, onDrop: (file: File, isFolder: boolean) => void) {
  const controller = new AbortController();
  const listen = (type: "dragover" | "dragleave" | "drop") =>
    addEventListener(
      type,
      (event) => {
        if (!event.dataTransfer?.types.includes("Files")) return;
        event.preventDefault();
        onDrag(type === "dragover" || (type === "dragleave" && event.relatedTarget !== null));
        const item = type === "drop" ? [...event.dataTransfer.items].find(({ kind }) => kind === "file") : undefined;
        const file = item?.getAsFile();
        if (file) onDrop(file, item?.webkitGetAsEntry()?.isDirectory ?? false);
      },
      { signal: controller.signal },
    );
  listen("dragover");
  listen("dragleave");
  listen("drop");
  return () => controller.abort();
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

/** Yields the server-sent events of a body. EventSource is not used, because it cannot send a token. */
export async function* readEvents(body: NonNullable<Response["body"]>): AsyncGenerator<{ name: string; data: string }> {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  let event = { name: "", data: "" };
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = chunk.value.split("\n");
    lines[0] = partial + lines[0];
    partial = lines.pop() ?? "";
    for (const line of lines) {
      if (line.startsWith("event:")) event.name = line.slice("event:".length).trim();
      else if (line.startsWith("data:")) event.data += line.slice("data:".length);
      else if (line.trim() === "" && event.data) {
        yield event;
        event = { name: "", data: "" };
      }
    }
  }
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useEffect, useRef, useState } from "preact/hooks";
import type { Stream, StreamFrame } from "../../api.gen";
import { hasEnded, StreamState } from "./common";
import type { Playout } from "./playout";

async function draw(canvas: HTMLCanvasElement, frame: StreamFrame): Promise<void> {
  const text = atob(frame.jpeg);
  const bytes = new Uint8Array(text.length).map((_, i) => text.charCodeAt(i));
  const image = await createImageBitmap(new Blob([bytes], { type: "image/jpeg" }));
  canvas.getContext("2d")?.drawImage(image, 0, 0);
  canvas.dataset.frame = String(frame.index);
  image.close();
}

/** The live video. Pausing freezes only this picture, and the stream goes on. */
export function Screen({ stream, playout }: { stream: Stream; playout: Playout<StreamFrame> }) {
  const canvas = useRef<HTMLCanvasElement>(null);
  const [isPaused, setPaused] = useState(false);
  useEffect(() => {
    let isPlaying = !isPaused;
    async function play(now: number) {
      if (!isPlaying || !canvas.current) return;
      const frame = playout.take(now);
      if (frame) await draw(canvas.current, frame).catch(reportError);
      requestAnimationFrame(play);
    }
    requestAnimationFrame(play);
    return () => {
      isPlaying = false;
    };
  }, [playout, isPaused]);
  return (
    <div class="streams-screen">
      <canvas ref={canvas} width={stream.width} height={stream.height} role="img" aria-label="The live video" />
      {stream.state !== "running" && (
        <span class="streams-badge">
          <StreamState stream={stream} />
        </span>
      )}
      {!hasEnded(stream) && (
        <button type="button" class="small" onClick={() => setPaused(!isPaused)}>
          {isPaused ? "Play" : "Freeze"}
        </button>
      )}
    </div>
  );
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useEffect, useState } from "preact/hooks";
import type { Stream, StreamFrame } from "../../api.gen";
import { ApiError, send } from "../../state/api";
import { readEvents } from "../../state/events";
import { hasEnded, streamPath } from "./common";
import { Playout } from "./playout";

const RETRY_MS = 2000;
/** The coordinator sends a status every second. */
const SILENCE_TIMEOUT_MS = 15_000;

/** Passes on the events of one connection. It returns at the stream's end, and throws otherwise. */
async function readFeed(name: string, playout: Playout<StreamFrame>, onStatus: (s: Stream) => void, stop: AbortSignal) {
  const watchdog = new AbortController();
  const arm = () => setTimeout(() => watchdog.abort(), SILENCE_TIMEOUT_MS);
  let timer = arm();
  try {
    const { body } = await send(
      "GET",
      `${streamPath(name)}/events`,
      undefined,
      AbortSignal.any([stop, watchdog.signal]),
    );
    for await (const event of body ? readEvents(body) : []) {
      clearTimeout(timer);
      timer = arm();
      if (event.name === "frame") playout.push(JSON.parse(event.data) as StreamFrame);
      if (event.name !== "status") continue;
      const stream = JSON.parse(event.data) as Stream;
      playout.fps = stream.fps || stream.playback_fps;
      playout.chunkFrames = stream.chunk_frames;
      onStatus(stream);
      if (hasEnded(stream)) return;
    }
    throw new Error("the connection was closed");
  } finally {
    clearTimeout(timer);
  }
}

/**
 * Watches a stream, and reconnects until it ends. A change of `generation` connects again. A hidden tab stays
 * connected, because a stream without viewers stops.
 */
export function useFeed(name: string, generation: number) {
  const [playout] = useState(() => new Playout<StreamFrame>());
  const [feed, setFeed] = useState<{ stream?: Stream; problem?: string }>({});
  useEffect(() => {
    const stop = new AbortController();
    const connect = (): Promise<void> =>
      readFeed(name, playout, (stream) => setFeed({ stream }), stop.signal).catch((error) => {
        if (stop.signal.aborted) return;
        const isRefused = error instanceof ApiError && error.status >= 400 && error.status < 500;
        if (isRefused) return setFeed({ problem: error.message });
        setFeed(({ stream }) => ({ stream, problem: "The connection to the coordinator is lost. Reconnecting…" }));
        setTimeout(connect, RETRY_MS);
      });
    void connect();
    return () => stop.abort();
  }, [name, generation, playout]);
  return { ...feed, playout };
}

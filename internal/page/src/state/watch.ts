// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { effect, signal, untracked } from "@preact/signals";
import type { WatchChange, WatchSnapshot } from "../api.gen";
import { ApiError, send } from "./api";
import { readEvents } from "./events";
import { applyChange, applySnapshot, connection, tick } from "./live";
import { session } from "./session";
import { reloadIfUpgraded } from "./upgrade";

/** The coordinator sends a heartbeat every 15 s. */
const HEARTBEAT_TIMEOUT_MS = 25_000;
/** How long old objects count as live while a tab that was hidden reconnects. */
const RESUME_GRACE_MS = 1500;
const MIN_BACKOFF_MS = 250;
const MAX_BACKOFF_MS = 4000;

/** Why the stream is down. It is empty while the stream works. */
export const connectionProblem = signal("");

/** Keeps the live objects current while there is a session. A hidden tab closes its stream and does no work. */
export function startWatching(): void {
  const isVisible = signal(!document.hidden);
  document.addEventListener("visibilitychange", () => {
    isVisible.value = !document.hidden;
  });
  effect(() => {
    if (!session.value) {
      connection.value = "connecting";
      connectionProblem.value = "";
    }
    if (!session.value || !isVisible.value) return undefined;
    const stop = new AbortController();
    const ticker = setInterval(tick, 1000);
    untracked(() => void watchWithRetries(stop.signal));
    return () => {
      stop.abort();
      clearInterval(ticker);
    };
  });
}

function markStale(): void {
  if (connection.peek() === "live") connection.value = "stale";
}

/** Reads streams until stop is aborted, with exponential backoff and jitter between them. */
async function watchWithRetries(stop: AbortSignal): Promise<void> {
  const grace = setTimeout(() => stop.aborted || markStale(), RESUME_GRACE_MS);
  let backoff = MIN_BACKOFF_MS;
  while (!stop.aborted) {
    const startedAt = Date.now();
    const problem = await readStream(stop, () => clearTimeout(grace));
    if (stop.aborted) return;
    connectionProblem.value = problem;
    markStale();
    backoff = Date.now() - startedAt > MAX_BACKOFF_MS ? MIN_BACKOFF_MS : Math.min(2 * backoff, MAX_BACKOFF_MS);
    await new Promise((resolve) => setTimeout(resolve, backoff * (0.5 + Math.random() / 2)));
  }
}

/** Applies the events of one stream, and returns why it ended. */
async function readStream(stop: AbortSignal, onSnapshot: () => void): Promise<string> {
  const watchdog = new AbortController();
  const arm = () => setTimeout(() => watchdog.abort(), HEARTBEAT_TIMEOUT_MS);
  let timer = arm();
  try {
    const { body } = await send("GET", "/v1/watch", undefined, AbortSignal.any([stop, watchdog.signal]));
    for await (const event of body ? readEvents(body) : []) {
      clearTimeout(timer);
      timer = arm();
      if (event.name === "change") applyChange(JSON.parse(event.data) as WatchChange);
      if (event.name !== "snapshot") continue;
      const snapshot = JSON.parse(event.data) as WatchSnapshot;
      reloadIfUpgraded(snapshot.page);
      applySnapshot(snapshot);
      connectionProblem.value = "";
      onSnapshot();
    }
  } catch (error) {
    if (error instanceof ApiError) return error.message;
    if (watchdog.signal.aborted) return "The coordinator has stopped sending updates.";
  } finally {
    clearTimeout(timer);
    watchdog.abort();
  }
  return "The connection to the coordinator was closed.";
}

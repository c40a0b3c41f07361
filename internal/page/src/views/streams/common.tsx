// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { Stream } from "../../api.gen";
import { Status } from "../../ui";

const STATES = {
  loading: ["waiting", "Loading"],
  running: ["good", "Running"],
  recovering: ["waiting", "Recovering"],
  ended: ["idle", "Ended"],
  failed: ["error", "Failed"],
} as const;

export function StreamState({ stream }: { stream: Stream }) {
  const [tone, label] = STATES[stream.state];
  return <Status tone={tone}>{label}</Status>;
}

export function hasEnded(stream: Stream): boolean {
  return stream.state === "ended" || stream.state === "failed";
}

export function streamPath(name: string): string {
  return `/v1/streams/${encodeURIComponent(name)}`;
}

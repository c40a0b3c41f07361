// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { HistoryCategory, HistoryEntry } from "../../api.gen";
import { labelOf } from "../deployment/common";

/** The name of one entry's category, and that of the filter for it. */
export const categoryNames: Record<HistoryCategory, readonly [entry: string, filter: string]> = {
  failover: ["Failover", "Failovers"],
  plan: ["Plan", "Plans"],
  eviction: ["Eviction", "Evictions"],
  slow_step: ["Slow step", "Slow steps"],
  machine: ["Machine", "Machines"],
  model: ["Model", "Models"],
  prompt: ["Prompt", "Prompts"],
  access: ["Access", "Access"],
  other: ["Other", "Other"],
};

export const tones = { info: "idle", warning: "waiting", error: "error" } as const satisfies Record<
  HistoryEntry["level"],
  string
>;

/** Returns an entry's title, in which its deployment has the name that the other views use. */
export function titleOf({ title, deployment }: HistoryEntry): string {
  if (!deployment) return title;
  return title
    .split(" ")
    .map((word) => (word === deployment ? labelOf(word) : word))
    .join(" ");
}

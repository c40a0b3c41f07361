// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { ComponentChildren } from "preact";
import { Name } from "../../ui";
import type { Part } from "./answers";

interface SectionProps {
  part: Part;
  title: string;
  aside?: ComponentChildren;
  class?: string;
  children: ComponentChildren;
}

/** Returns the words that mark a part as not current, or undefined. */
export function stateLabel({ old, busy }: Part): string | undefined {
  if (old) return busy ? "Outdated, updating…" : "Outdated";
  return busy ? "Computing…" : undefined;
}

/** Section is a card that shows one stage of the answer, and says when it is old. */
export function Section({ part, title, aside, class: extra = "", children }: SectionProps) {
  return (
    <section class={`card planner-section ${extra} ${part.old ? "planner-old" : ""}`} aria-busy={part.busy}>
      <header>
        <h2 tabIndex={-1}>
          <Name name={title} />
        </h2>
        <small class={part.old ? "warn" : undefined}>{stateLabel(part) ?? aside}</small>
      </header>
      {children}
    </section>
  );
}

/** Skeleton reserves the space of rows that have not arrived. */
export function Skeleton({ rows }: { rows: number }) {
  return (
    <div class="planner-skeleton">
      {Array.from({ length: rows }, (_, i) => (
        <i key={i} />
      ))}
    </div>
  );
}

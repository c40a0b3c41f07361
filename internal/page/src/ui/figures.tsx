// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { ComponentChildren } from "preact";
import { Name } from "./text";

interface StatProps {
  label: ComponentChildren;
  value: ComponentChildren;
  unit?: string;
  note?: ComponentChildren;
  children?: ComponentChildren;
}

/** One large figure. Several stand side by side in an element of the class "stats". */
export function Stat({ label, value, unit, note, children }: StatProps) {
  return (
    <div class="stat">
      <small>{label}</small>
      <div class="stat-value">
        {value}
        {unit && " "}
        {unit && <span class="stat-unit">{unit}</span>}
      </div>
      {note && <small>{note}</small>}
      {children}
    </div>
  );
}

interface LegendItem {
  label: string;
  /** A CSS colour, such as that of ownerColour. */
  colour?: string;
  /** A class that fills the swatch, such as "fill-other". */
  class?: string;
}

/** Explains the colours and patterns of a chart. */
export function Legend({ items }: { items: readonly LegendItem[] }) {
  return (
    <ul class="legend">
      {items.map((item, i) => (
        <li key={i}>
          <i class={item.class} style={{ background: item.colour }} />
          <Name name={item.label} />
        </li>
      ))}
    </ul>
  );
}

interface StatusProps {
  tone: "good" | "waiting" | "error" | "idle";
  children?: ComponentChildren;
}

/** A mark before a text. Each tone has its own shape, so that colour is not needed to tell them apart. */
export function Status({ tone, children }: StatusProps) {
  return <span class={`status status-${tone}`}>{children}</span>;
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { ComponentChildren } from "preact";
import type { Trouble } from "../api.gen";
import { Command } from "./Command";
import { errorMessage, Sentence } from "./text";

/** Further troubles are collapsed, so that they do not push the view off the screen. */
const MAX_EXPANDED_TROUBLES = 3;

/** Lists troubles with their fixes, errors first. It renders nothing if there are none. */
export function Troubles({ troubles }: { troubles: readonly Trouble[] }) {
  if (troubles.length === 0) return null;
  const rows = troubles
    .toSorted((a, b) => Number(b.level === "error") - Number(a.level === "error"))
    .map((trouble, i) => <TroubleRow key={i} trouble={trouble} />);
  const collapsed = rows.length > MAX_EXPANDED_TROUBLES ? rows.splice(MAX_EXPANDED_TROUBLES - 1) : [];
  return (
    <div class="troubles">
      {rows}
      {collapsed.length > 0 && (
        <details>
          <summary>{collapsed.length} more problems</summary>
          <div class="troubles">{collapsed}</div>
        </details>
      )}
    </div>
  );
}

const LINK_LABELS = [
  ["#/add", "Add a machine"],
  ["#/planner", "Open the planner"],
  ["#/history", "Show the history"],
  ["#/deployments/", "Show the deployment"],
] as const;

function linkLabel(href: string): string {
  return LINK_LABELS.find(([prefix]) => href.startsWith(prefix))?.[1] ?? "Show details";
}

function TroubleRow({ trouble }: { trouble: Trouble }) {
  return (
    <div class={`alert alert-${trouble.level}`}>
      <p>
        <span class="sr-only">{trouble.level}: </span>
        <b>
          <Sentence text={trouble.what} />
        </b>{" "}
        <Sentence text={trouble.fix} />{" "}
        {trouble.href?.startsWith("#/") && <a href={trouble.href}>{linkLabel(trouble.href)}</a>}
      </p>
      {trouble.command && <Command command={trouble.command} />}
    </div>
  );
}

/** Shows why a request failed, with a button to repeat it if retry is given. */
export function Failure({ error, retry }: { error: unknown; retry?: () => void }) {
  return (
    <div class="alert alert-error" role="alert">
      <p>
        <Sentence text={errorMessage(error)} />
      </p>
      {retry && (
        <button type="button" class="small" onClick={retry}>
          Try again
        </button>
      )}
    </div>
  );
}

interface EmptyProps {
  title: string;
  /** A command that creates the missing content. */
  command?: string;
  children?: ComponentChildren;
}

/** Says that there is nothing to show, and how to change that. */
export function Empty({ title, command, children }: EmptyProps) {
  return (
    <div class="empty">
      <p class="empty-title">{title}</p>
      {children && <div class="soft">{children}</div>}
      {command && <Command command={command} />}
    </div>
  );
}

/** Stands in for content that is on its way. It appears after a delay, so that fast answers do not flicker. */
export function Loading({ label = "Loading…" }: { label?: string }) {
  return (
    <div class="loading" role="status" aria-busy="true">
      {label}
    </div>
  );
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { ago, clock } from "../format";
import { address, href } from "../router";
import { connection, lastUpdate, now } from "../state/live";
import { signOut } from "../state/signin";
import { connectionProblem } from "../state/watch";
import { Brand, Sentence, Status } from "../ui";

const NAVIGATION = [
  ["", "Cluster"],
  ["deployments", "Deployments"],
  ["queue", "Queue"],
  ["streams", "Streams"],
  ["planner", "Planner"],
  ["history", "History"],
  ["quality", "Quality"],
] as const;

const CONNECTION_STATUS = {
  connecting: ["idle", "Connecting"],
  live: ["good", "Live"],
  stale: ["waiting", "Reconnecting"],
} as const;

/** The navigation, the state of the connection, and the button to sign out. */
export function Header() {
  const first = address.value && (address.value.path[0] ?? "");
  const current = first === "add" ? "" : first; // "Add a machine" belongs to the Cluster view.
  const [tone, label] = CONNECTION_STATUS[connection.value];
  return (
    <header class="top shell-top">
      <button type="button" class="shell-skip primary" onClick={() => document.querySelector("main")?.focus()}>
        Skip to content
      </button>
      <Brand />
      <nav aria-label="Views">
        {NAVIGATION.map(([segment, title]) => (
          <a key={segment} href={href([segment])} aria-current={segment === current ? "page" : undefined}>
            {title}
          </a>
        ))}
      </nav>
      <div class="shell-session">
        <span role="status" data-connection={connection.value}>
          <Status tone={tone}>{label}</Status>
        </span>
        <button type="button" class="small quiet" onClick={signOut}>
          Sign out
        </button>
      </div>
    </header>
  );
}

/** Says how old the data is while the stream is down. It is no live region, because the age changes each second. */
export function StaleBanner() {
  return (
    <div class="alert shell-stale">
      <p>
        <b>
          This data is from {clock(lastUpdate.value, now.value)}, {ago(lastUpdate.value, now.value)}.
        </b>{" "}
        Actions are disabled until the page has reconnected.
        <small>
          <Sentence text={connectionProblem.value} />
        </small>
      </p>
    </div>
  );
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useState } from "preact/hooks";
import type { Batch } from "../../api.gen";
import { ago } from "../../format";
import { request } from "../../state/api";
import { now, objects } from "../../state/live";
import { Action, Card, Name, Sentence, Status } from "../../ui";
import { count, TimeLeft } from "./common";

const MAX_EXPANDED = 5;

/** The counts of a batch in the order of its bar, each with its fill. */
const PARTS = [
  ["done", "queue-done"],
  ["failed", "queue-failed"],
  ["cancelled", "fill-other"],
  ["running", "fill-half"],
  ["waiting", "fill-free"],
] as const;

const ACTIONS = {
  pause: ["Pause", "Its running prompts finish. The others wait until you resume it."],
  resume: ["Resume", "Its waiting prompts start again."],
  retry: ["Retry", "Its failed and cancelled prompts are queued again."],
  cancel: [
    "Cancel batch",
    "Its waiting prompts are removed and its running prompts are interrupted. Results are kept.",
  ],
} as const;

function isActive(batch: Batch): boolean {
  return batch.state === "running" || batch.state === "paused";
}

/** Lists the batches: active ones first, then the newest. It renders nothing if there are none. */
export function Batches() {
  const [isExpanded, setExpanded] = useState(false);
  const all = [...objects.batch.value.values()].sort(
    (a, b) => Number(isActive(b)) - Number(isActive(a)) || Date.parse(b.created) - Date.parse(a.created),
  );
  if (all.length === 0) return null;
  return (
    <Card title="Batches">
      <ul class="queue-rows queue-batches">
        {(isExpanded ? all : all.slice(0, MAX_EXPANDED)).map((batch) => (
          <Row key={batch.id} batch={batch} />
        ))}
      </ul>
      {all.length > MAX_EXPANDED && (
        <button type="button" class="small queue-more" onClick={() => setExpanded(!isExpanded)}>
          {isExpanded ? "Show fewer batches" : `Show all ${count(all.length)} batches`}
        </button>
      )}
    </Card>
  );
}

function Row({ batch }: { batch: Batch }) {
  const parts = PARTS.filter(([key]) => batch[key] > 0);
  const others = parts.filter(([key]) => key !== "done").map(([key]) => ` · ${count(batch[key])} ${key}`);
  return (
    <li>
      <div>
        <b>
          <Name name={batch.name || batch.id} />
        </b>
        <small>
          <Name name={batch.client} /> · {ago(batch.created, now.value)}
        </small>
      </div>
      <div class="queue-wide">
        <div class="bar thin" aria-hidden="true">
          {parts.map(([key, fill]) => (
            <i key={key} class={fill} style={{ "--n": batch[key] }} />
          ))}
        </div>
        <small>{`${count(batch.done)} of ${count(batch.total)} done${others.join("")}`}</small>
        {batch.problem && (
          <p class="warn">
            <Sentence text={batch.problem} />
          </p>
        )}
      </div>
      <div class="queue-end">
        <BatchStatus batch={batch} />
        {batch.state === "running" && batch.expected_end && (
          <small>
            <TimeLeft end={batch.expected_end} />
          </small>
        )}
      </div>
      <div class="queue-actions">
        {batch.failed + batch.cancelled > 0 && <BatchAction batch={batch} action="retry" />}
        {isActive(batch) && <BatchAction batch={batch} action={batch.state === "paused" ? "resume" : "pause"} />}
        {isActive(batch) && <BatchAction batch={batch} action="cancel" />}
      </div>
    </li>
  );
}

function BatchStatus({ batch }: { batch: Batch }) {
  if (batch.state === "running" && batch.running === 0) return <Status tone="waiting">Waiting</Status>;
  if (batch.state === "running") return <Status tone="good">Running</Status>;
  if (batch.state === "paused") return <Status tone="waiting">Paused</Status>;
  if (batch.state === "cancelled") return <Status tone="idle">Cancelled</Status>;
  return batch.failed > 0 ? <Status tone="error">Has failures</Status> : <Status tone="idle">Finished</Status>;
}

function BatchAction({ batch, action }: { batch: Batch; action: keyof typeof ACTIONS }) {
  const [label, consequence] = ACTIONS[action];
  const title = `${label} ${batch.name || batch.id}`;
  return (
    <Action
      scope="operate"
      label={label}
      ariaLabel={title}
      title={`${title}?`}
      command={`distorch comfy batches ${action} ${batch.id}`}
      run={() => request("POST", `/v1/batches/${encodeURIComponent(batch.id)}/${action}`)}
      danger={action === "cancel"}
      small
    >
      <p>{consequence}</p>
    </Action>
  );
}

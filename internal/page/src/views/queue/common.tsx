// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { ExpectedEnd, QueuePrompt } from "../../api.gen";
import { clock, duration } from "../../format";
import { request } from "../../state/api";
import { now, objects } from "../../state/live";
import { Action, Name, Sentence } from "../../ui";

/** Formats a count with thousands separators. */
export function count(value: number): string {
  return value.toLocaleString("en-GB");
}

/** Returns the seconds until an instant, rounded to the precision that a forecast has. */
function secondsUntil(instant: string): number {
  const seconds = Math.max(1, (Date.parse(instant) - now.value) / 1000);
  const unit = seconds < 60 ? 1 : seconds < 180 ? 10 : 60;
  return Math.round(seconds / unit) * unit;
}

/** Shows the time until an expected end. Its tooltip has the time of day. */
export function TimeLeft({ end }: { end: string }) {
  return <span title={clock(end, now.value)}>Ends in {duration(secondsUntil(end))}</span>;
}

/** Shows an expected end above its likely range. A range whose ends round to the same time is left out. */
export function Expected({ expected }: { expected?: ExpectedEnd }) {
  if (!expected) return <span class="soft">No forecast</span>;
  const earliest = duration(secondsUntil(expected.earliest));
  const latest = duration(secondsUntil(expected.latest));
  return (
    <>
      <TimeLeft end={expected.end} />
      {earliest !== latest && <small>{`${earliest} to ${latest}`}</small>}
    </>
  );
}

/** Abbreviates a UUID. Clients may choose other ids, which stay complete. */
function shortId(id: string): string {
  return /^[0-9a-f]{8}-[0-9a-f-]{27}$/.test(id) ? id.slice(0, 8) : id;
}

/** Shows a prompt's id above its client and batch. */
export function PromptName({ prompt }: { prompt: QueuePrompt }) {
  const batch = prompt.batch && (objects.batch.value.get(prompt.batch)?.name || prompt.batch);
  return (
    <>
      <code title={prompt.id}>
        <Name name={shortId(prompt.id)} />
      </code>
      <small>
        <Name name={[prompt.client, batch].filter(Boolean).join(" · ")} />
      </small>
    </>
  );
}

/** Reasons for which a prompt cannot advance until a fault is fixed. */
const FAULTS = ["no_worker", "unreadable", "storage_full", "storage_unreachable", "storage_error", "etcd_unavailable"];

/** Shows why a prompt waits, and marks a fault. It renders nothing for a prompt that runs normally. */
export function Reason({ prompt }: { prompt: QueuePrompt }) {
  if (!prompt.why) return null;
  return (
    <p class={FAULTS.includes(prompt.reason ?? "") ? "queue-reason bad" : "queue-reason"}>
      <Sentence text={prompt.why} />
    </p>
  );
}

/** Shows the seed and the varied values of a batch's prompt. It renders nothing for other prompts. */
export function Parameters({ prompt }: { prompt: QueuePrompt }) {
  if (!prompt.parameters) return null;
  return (
    <p class="queue-parameters">
      {prompt.parameters.map(({ name, text }) => (
        <span key={name} title={text}>
          <span class="soft">{name}</span> <bdi>{text}</bdi>
        </span>
      ))}
    </p>
  );
}

/** A button that cancels a waiting or running prompt. */
export function CancelPrompt({ prompt }: { prompt: QueuePrompt }) {
  // A client chooses the id, so only a harmless one goes into a command that may be pasted into a shell.
  const argument = /^\w[\w.-]*$/.test(prompt.id) ? prompt.id : "PROMPT";
  return (
    <Action
      scope="operate"
      label="Cancel prompt"
      ariaLabel={`Cancel prompt ${shortId(prompt.id)}`}
      title={`Cancel prompt ${shortId(prompt.id)}?`}
      command={`distorch comfy queue cancel ${argument}`}
      run={() => request("POST", `/v1/prompts/${encodeURIComponent(prompt.id)}/cancel`)}
      danger
      small
    >
      <p>The prompt is removed from the queue, or interrupted if it is running.</p>
    </Action>
  );
}

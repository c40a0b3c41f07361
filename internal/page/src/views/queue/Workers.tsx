// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useState } from "preact/hooks";
import type { QueuePrompt, QueueWorker } from "../../api.gen";
import { objects } from "../../state/live";
import { Card, Name, Sentence, Status } from "../../ui";
import { CancelPrompt, count, Expected, Parameters, PromptName, Reason } from "./common";
import { Preview } from "./Preview";

/** Further workers are collapsed, because each running one fetches previews. */
const MAX_EXPANDED = 12;

const STATES = {
  running: ["good", "Running"],
  foreign: ["waiting", "Busy"],
  idle: ["idle", "Idle"],
  closing: ["waiting", "Being removed"],
  missing: ["error", "Does not answer"],
} as const;

/** Lists the workers by name, each with its running prompt. */
export function Workers() {
  const [isExpanded, setExpanded] = useState(false);
  const all = [...objects.worker.value.values()].sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  const running = all.filter((worker) => worker.state === "running").length;
  return (
    <Card title="Workers" aside={`${count(running)} of ${count(all.length)} running`}>
      <ul class="queue-workers">
        {(isExpanded ? all : all.slice(0, MAX_EXPANDED)).map((worker) => (
          <Worker key={worker.name} worker={worker} />
        ))}
      </ul>
      {all.length > MAX_EXPANDED && (
        <button type="button" class="small queue-more" onClick={() => setExpanded(!isExpanded)}>
          {isExpanded ? "Show fewer workers" : `Show all ${count(all.length)} workers`}
        </button>
      )}
    </Card>
  );
}

function Worker({ worker }: { worker: QueueWorker }) {
  const [tone, label] = STATES[worker.state];
  return (
    <li>
      <div class="queue-line">
        <h3>
          <Name name={worker.name} />
        </h3>
        <span class="nowrap">
          <Status tone={tone}>{label}</Status>
        </span>
      </div>
      {worker.device && (
        <small>
          <Name name={worker.device} />
        </small>
      )}
      {worker.prompt ? (
        <Running key={worker.prompt.id} prompt={worker.prompt} />
      ) : (
        <p class="soft queue-activity">
          <Sentence text={describeActivity(worker)} />
        </p>
      )}
    </li>
  );
}

function describeActivity(worker: QueueWorker): string {
  if (worker.problem) return worker.problem;
  if (worker.state === "running") return "It runs a part of a prompt that spans several workers.";
  if (worker.foreign) return "It runs prompts that were sent to it directly.";
  if (worker.state !== "idle") return "";
  return worker.models?.length ? `Loaded: ${worker.models.join(", ")}` : "No model is known to be loaded.";
}

function Running({ prompt }: { prompt: QueuePrompt }) {
  const { step = 0, steps = 0 } = prompt;
  const activity = steps > 0 ? `Step ${step} of ${steps}` : prompt.node ? `Node ${prompt.node}` : "Starting";
  return (
    <div class="queue-running">
      <Preview id={prompt.id} previews={prompt.previews ?? 0} />
      <div>
        <div class="queue-line">
          <div>
            <PromptName prompt={prompt} />
          </div>
          <div class="end">
            <Expected expected={prompt.expected} />
          </div>
        </div>
        <Parameters prompt={prompt} />
        <Reason prompt={prompt} />
        <div class="bar thin" aria-hidden="true">
          {step > 0 && <i class="queue-done" style={{ "--n": step }} />}
          {(step < steps || step === 0) && <i class="fill-free" style={{ "--n": Math.max(steps - step, 1) }} />}
        </div>
        <div class="queue-line">
          <small>
            <Name name={prompt.attempts ? `${activity} · attempt ${prompt.attempts + 1}` : activity} />
          </small>
          <CancelPrompt prompt={prompt} />
        </div>
      </div>
    </div>
  );
}

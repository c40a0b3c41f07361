// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { QueueSummary } from "../../api.gen";
import type { ViewProps } from "../../router";
import { request } from "../../state/api";
import { objects } from "../../state/live";
import { Action, Empty, Loading, PageHead, Troubles } from "../../ui";
import { Batches } from "./Batches";
import { OwnQueues } from "./OwnQueues";
import { Shares } from "./Shares";
import { Waiting } from "./Waiting";
import { Workers } from "./Workers";
import "./queue.css";

/** The Queue view. The query parameter "page" selects a page of the waiting prompts. */
export default function QueueView({ query }: ViewProps) {
  const queue = objects.queue.value.get("queue");
  if (!queue) {
    return (
      <>
        <PageHead title="Queue" />
        <Loading label="Reading the queue…" />
      </>
    );
  }
  return (
    <>
      <PageHead title="Queue" answer={queue.headline} actions={queue.available && <PauseButton queue={queue} />} />
      <Troubles troubles={queue.troubles} />
      {queue.available ? <Content queue={queue} page={Number(query.get("page"))} /> : <Unavailable queue={queue} />}
    </>
  );
}

function Unavailable({ queue }: { queue: QueueSummary }) {
  if (queue.off) return <OwnQueues />;
  return (
    <Empty title="No coordinator serves the queue" command="distorch doctor">
      Accepted prompts are kept. They continue when a coordinator with access to the queue's files is running.
    </Empty>
  );
}

function Content({ queue, page }: { queue: QueueSummary; page: number }) {
  const hasWorkers = objects.worker.value.size > 0;
  return (
    <>
      {hasWorkers ? (
        <Workers />
      ) : (
        <Empty title="Add a worker to run prompts" command="distorch comfy add http://HOST:8188">
          A worker is a ComfyUI that the coordinator can reach.
        </Empty>
      )}
      <Batches />
      {queue.shares.length > 1 && <Shares queue={queue} />}
      {queue.waiting > 0 && <Waiting total={queue.waiting} page={page} />}
      {hasWorkers && queue.waiting + queue.running === 0 && (
        <Empty title="No prompt is queued" command="distorch comfy submit WORKFLOW.json --seeds 1..10 --out results">
          Queue a workflow at the coordinator's ComfyUI address, or submit a batch.
        </Empty>
      )}
    </>
  );
}

function PauseButton({ queue }: { queue: QueueSummary }) {
  const action = queue.paused ? "resume" : "pause";
  const label = queue.paused ? "Resume the queue" : "Pause the queue";
  return (
    <Action
      scope="operate"
      label={label}
      title={`${label}?`}
      command={`distorch comfy queue ${action}`}
      run={() => request("POST", `/v1/queue/${action}`)}
      primary={queue.paused}
    >
      <p>
        {queue.paused
          ? "Waiting prompts start again."
          : "Running prompts finish. New prompts are accepted, but none starts until you resume the queue."}
      </p>
    </Action>
  );
}

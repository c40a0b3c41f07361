// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useEffect, useState } from "preact/hooks";
import type { Stream } from "../../api.gen";
import { duration, percent, seconds } from "../../format";
import { href } from "../../router";
import { request } from "../../state/api";
import { objects } from "../../state/live";
import { Action, Card, Failure, Loading, Name, PageHead, Sentence, Stat } from "../../ui";
import { hasEnded, StreamState, streamPath } from "./common";
import { useFeed } from "./feed";
import { Prompt } from "./Prompt";
import { Screen } from "./Screen";

/** One stream, with its video. */
export function Detail({ name }: { name: string }) {
  const [generation, setGeneration] = useState(0);
  const { stream, problem, playout } = useFeed(name, generation);
  const listed = objects.stream.value.get(name);
  const isRestarted = Boolean(listed && !hasEnded(listed) && (stream ? hasEnded(stream) : problem));
  useEffect(() => {
    if (isRestarted) setGeneration((n) => n + 1);
  }, [isRestarted]);
  if (!stream) {
    return (
      <>
        <PageHead title={name} answer={<a href={href(["streams"])}>Show all streams</a>} />
        {problem ? <Failure error={problem} retry={() => setGeneration(generation + 1)} /> : <Loading />}
      </>
    );
  }
  return (
    <>
      <PageHead
        title={name}
        status={<StreamState stream={stream} />}
        answer={stream.headline}
        actions={!hasEnded(stream) && <StopButton name={name} />}
      />
      {(stream.error || problem) && <Failure error={stream.error || problem} />}
      <div class="cols streams-detail">
        <Card class="streams-player">
          <Screen stream={stream} playout={playout} />
          <Prompt stream={stream} />
        </Card>
        <div class="stack">
          <Figures stream={stream} />
          {!hasEnded(stream) && stream.machines.length > 0 && <Machines stream={stream} />}
          {stream.notices.length > 0 && <Notices stream={stream} />}
        </div>
      </div>
    </>
  );
}

function StopButton({ name }: { name: string }) {
  return (
    <Action
      scope="operate"
      label="Stop"
      title={`Stop ${name}?`}
      command={`distorch stream stop ${name}`}
      run={() => request("DELETE", streamPath(name))}
      danger
    >
      <p>The video ends for all viewers and cannot be continued. Its memory is freed.</p>
    </Action>
  );
}

function Figures({ stream }: { stream: Stream }) {
  const scale = 1.25 * Math.max(stream.fps, stream.playback_fps);
  const facts = [
    ["Limited to", stream.max_fps && `${stream.max_fps} fps`],
    [
      stream.max_fps ? "Forecast without the limit" : "Forecast",
      stream.forecast_fps && `${stream.forecast_fps.toFixed(1)} fps`,
    ],
    ["First frame after", stream.first_frame_seconds && seconds(stream.first_frame_seconds)],
    ["Length", `${duration(stream.frames / stream.playback_fps)}, ${stream.frames} frames`],
    ["Size", `${stream.width}×${stream.height}`],
    ["Model", stream.model],
    ["Viewers", !hasEnded(stream) && String(stream.viewers)],
    ["Recoveries", stream.recoveries && String(stream.recoveries)],
  ] as const;
  return (
    <Card title="Rate" aside={`Real time is ${stream.playback_fps} fps`}>
      <Stat
        label={hasEnded(stream) ? "At the end" : "Including decoding"}
        value={stream.fps ? stream.fps.toFixed(1) : "–"}
        unit={stream.fps ? `fps, ${(stream.fps / stream.playback_fps).toFixed(2)} × real time` : undefined}
      >
        <div class="streams-gauge" style={{ "--mark": stream.playback_fps / scale }}>
          <Meter fraction={stream.fps / scale} fill={stream.real_time ? "streams-fill" : "fill-wait"} />
        </div>
      </Stat>
      <dl class="streams-facts">
        {facts.map(([label, value]) =>
          value ? (
            <div key={label}>
              <dt class="soft">{label}</dt>
              <dd>
                <Name name={value} />
              </dd>
            </div>
          ) : null,
        )}
      </dl>
    </Card>
  );
}

function Meter({ fraction, fill }: { fraction: number; fill: string }) {
  return (
    <div class="bar thin" aria-hidden="true">
      <span class={fill} style={{ "--n": fraction }} />
      <span class="fill-free" style={{ "--n": 1 - fraction }} />
    </div>
  );
}

function Machines({ stream }: { stream: Stream }) {
  return (
    <Card title="Machines at work" aside="Busy" class="streams-machines">
      <ul class="list">
        {stream.machines.map((machine) => (
          <li key={machine.name}>
            <div>
              <b>
                <Name name={machine.name} />
              </b>{" "}
              <span class="soft">{machine.roles.join(", ")}</span>
              <Meter fraction={machine.busy} fill="streams-fill" />
            </div>
            <span class="end">{percent(machine.busy)}</span>
          </li>
        ))}
      </ul>
    </Card>
  );
}

function Notices({ stream }: { stream: Stream }) {
  const changed = stream.changed_from_frame;
  return (
    <Card title="Notices" aside={changed !== undefined && <span class="warn">Changed from frame {changed}</span>}>
      <ul class="list">
        {stream.notices.toReversed().map((notice, i) => (
          <li key={i}>
            <div>
              <Sentence text={notice} />
            </div>
          </li>
        ))}
      </ul>
    </Card>
  );
}

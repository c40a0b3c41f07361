// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { Stream } from "../../api.gen";
import { href, type ViewProps } from "../../router";
import { isLoaded, objects } from "../../state/live";
import { Card, Empty, Loading, Name, PageHead } from "../../ui";
import { hasEnded, StreamState } from "./common";
import { Detail } from "./Detail";
import "./streams.css";

/** The Streams view: a list, or the stream that the path names. */
export default function Streams({ path: [name] }: ViewProps) {
  if (name) return <Detail key={name} name={name} />;
  return (
    <>
      <PageHead title="Streams" answer="Videos that this coordinator makes while you watch." />
      {isLoaded("stream") ? <List streams={[...objects.stream.value.values()]} /> : <Loading />}
    </>
  );
}

function List({ streams }: { streams: Stream[] }) {
  if (streams.length === 0) {
    return (
      <Empty title="No stream is running" command={'distorch stream --model FILE --prompt "TEXT"'}>
        A stream needs a causal video model. <code>distorch quickstart --stream</code> plays a toy one without a
        download.
      </Empty>
    );
  }
  const sorted = streams.toSorted((a, b) => Number(hasEnded(a)) - Number(hasEnded(b)) || a.name.localeCompare(b.name));
  return (
    <Card>
      <ul class="list">
        {sorted.map((stream) => (
          <li key={stream.name}>
            <div>
              <a href={href(["streams", stream.name])}>{stream.name}</a> <Name name={stream.prompt} />
              <small>
                <Name name={stream.model} />, {stream.width}×{stream.height}. {stream.headline}
              </small>
            </div>
            <StreamState stream={stream} />
          </li>
        ))}
      </ul>
    </Card>
  );
}

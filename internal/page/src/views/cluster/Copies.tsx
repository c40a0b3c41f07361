// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useEffect, useState } from "preact/hooks";
import type { CachedCopies, CachedCopy } from "../../api.gen";
import { gib } from "../../format";
import { request } from "../../state/api";
import { Action, Card, Name, Sentence } from "../../ui";
import { useFetched } from "../history/useFetched";

/** Each request asks every agent, so a larger cluster is polled less often. */
const MIN_POLL_MS = 5000;
const POLL_MS_PER_MACHINE = 500;
const FIRST_ROWS = 8;

/** Lists the model files that machines have copied from each other. It is hidden while there are none. */
export function Copies({ machines }: { machines: number }) {
  const { data, retry } = useFetched<CachedCopies>("/v1/copies");
  const [showsAll, setShowsAll] = useState(false);
  useEffect(() => {
    const timer = setInterval(() => document.hidden || retry(), Math.max(MIN_POLL_MS, POLL_MS_PER_MACHINE * machines));
    return () => clearInterval(timer);
  }, [machines]);
  if (!data?.copies.length) return null;
  const isSettled = (copy: CachedCopy) => Number(copy.state === "complete" || copy.state === "partial");
  const all = [...data.copies].sort((a, b) => isSettled(a) - isSettled(b));
  return (
    <Card title="Cached copies" aside={`${gib(all.reduce((sum, copy) => sum + copy.disk_bytes, 0))} on disk`}>
      <ul class="list cluster-copies">
        {all.slice(0, showsAll ? undefined : FIRST_ROWS).map((copy) => (
          <Row key={`${copy.node_id}/${copy.id}`} copy={copy} onDeleted={retry} />
        ))}
      </ul>
      {all.length > FIRST_ROWS && (
        <button type="button" class="small" onClick={() => setShowsAll(!showsAll)}>
          {showsAll ? "Show fewer" : `Show all ${all.length}`}
        </button>
      )}
      {data.problems.slice(0, FIRST_ROWS).map((problem) => (
        <p key={problem} class="soft">
          <Sentence text={problem} />
        </p>
      ))}
    </Card>
  );
}

function Row({ copy, onDeleted }: { copy: CachedCopy; onDeleted: () => void }) {
  const path = `/v1/machines/${encodeURIComponent(copy.node_id)}/copies/${encodeURIComponent(copy.id)}`;
  const action = `Delete the copy of ${copy.name} on ${copy.node}`;
  return (
    <li>
      <div>
        <Name name={copy.name} />
        <small>
          <Name name={copy.node} /> · {gib(copy.total_bytes)} · {copy.state_text}
        </small>
        {copy.error && (
          <small class="bad">
            <Sentence text={copy.error} />
          </small>
        )}
      </div>
      {!copy.in_use && copy.disk_bytes > 0 && (
        <Action
          scope="operate"
          label="Delete"
          ariaLabel={action}
          title={`${action}?`}
          command={`distorch models copies delete ${copy.id.slice(0, 12)} --node ${copy.node}`}
          run={() => request<void>("DELETE", path).then(onDeleted)}
          danger
          small
        >
          <p>
            This frees {gib(copy.disk_bytes)}. Files in model folders are not deleted. The model is copied again at its
            next use.
          </p>
        </Action>
      )}
    </li>
  );
}

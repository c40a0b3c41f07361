// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { QueuePage, QueuePrompt } from "../../api.gen";
import { replaceQuery } from "../../router";
import { objects } from "../../state/live";
import { Card, Failure, Loading, Name } from "../../ui";
import { useFetched } from "../history/useFetched";
import { CancelPrompt, count, Expected, Parameters, PromptName, Reason } from "./common";

const PAGE_SIZE = 10;

/** Lists one page of the waiting prompts. Pages count from 1, and a page beyond the end shows the last. */
export function Waiting({ total, page: requested }: { total: number; page: number }) {
  const pages = Math.ceil(total / PAGE_SIZE);
  const page = Math.min(Math.max(Math.floor(requested) || 1, 1), pages);
  const offset = (page - 1) * PAGE_SIZE;
  return (
    <Card
      title="Waiting"
      aside={`${count(offset + 1)} to ${count(Math.min(offset + PAGE_SIZE, total))} of ${count(total)}`}
    >
      {page === 1 ? <FirstPage /> : <LaterPage offset={offset} />}
      {pages > 1 && (
        <nav class="row-wrap queue-more" aria-label="Pages of waiting prompts">
          <PageButton label="First" from={page} to={1} />
          <PageButton label="Previous" from={page} to={Math.max(page - 1, 1)} />
          <PageButton label="Next" from={page} to={Math.min(page + 1, pages)} />
          <PageButton label="Last" from={page} to={pages} />
        </nav>
      )}
    </Card>
  );
}

function PageButton({ label, from, to }: { label: string; from: number; to: number }) {
  return (
    <button type="button" class="small" aria-disabled={from === to} onClick={() => replaceQuery({ page: String(to) })}>
      {label}
    </button>
  );
}

/** The first page comes from the live objects, and so stays visible while the coordinator is unreachable. */
function FirstPage() {
  const rank = (prompt: QueuePrompt) => prompt.position ?? Number.MAX_SAFE_INTEGER; // none while it is set aside
  const prompts = [...objects.prompt.value.values()].sort((a, b) => rank(a) - rank(b));
  if (prompts.length === 0) return <Loading label="Waiting for the next forecast…" />;
  return <Prompts prompts={prompts.slice(0, PAGE_SIZE)} offset={0} />;
}

function LaterPage({ offset }: { offset: number }) {
  const path = `/v1/prompts?state=waiting&offset=${offset}&limit=${PAGE_SIZE}`;
  const { data, error, isLoading, retry } = useFetched<QueuePage>(path, objects.queue.value);
  if (error !== undefined) return <Failure error={error} retry={retry} />;
  if (!data) return <Loading />;
  return (
    <div aria-busy={isLoading}>
      <Prompts prompts={data.prompts} offset={offset} />
    </div>
  );
}

function Prompts({ prompts, offset }: { prompts: QueuePrompt[]; offset: number }) {
  return (
    <ol class="queue-rows queue-prompts">
      {prompts.map((prompt, i) => (
        <li key={prompt.id}>
          <span class="soft">{count(offset + i + 1)}</span>
          <div>
            <PromptName prompt={prompt} />
          </div>
          <div class="queue-wide">
            <Parameters prompt={prompt} />
            <Reason prompt={prompt} />
            {prompt.worker && (
              <small>
                Expected on <Name name={prompt.worker} />
              </small>
            )}
          </div>
          <div class="queue-end">
            <Expected expected={prompt.expected} />
          </div>
          <div class="queue-actions">
            <CancelPrompt prompt={prompt} />
          </div>
        </li>
      ))}
    </ol>
  );
}

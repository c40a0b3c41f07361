// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useRef, useState } from "preact/hooks";
import type { Stream } from "../../api.gen";
import { hasScope, request } from "../../state/api";
import { Failure, Name, Segmented } from "../../ui";
import { hasEnded, streamPath } from "./common";

/** The prompt in effect, and a field that changes it without a confirmation. */
export function Prompt({ stream }: { stream: Stream }) {
  const [draft, setDraft] = useState<string>();
  const [outcome, setOutcome] = useState<{ isEncoding?: boolean; accepted?: string; error?: unknown }>({});
  const latestCall = useRef(0);
  if (outcome.accepted === stream.prompt) {
    // The field follows the stream again, so that it shows other viewers' changes.
    if (draft === stream.prompt) setDraft(undefined);
    setOutcome({});
  }
  const text = draft ?? stream.prompt;

  async function apply(prompt: string) {
    const call = ++latestCall.current;
    setDraft(prompt);
    setOutcome({ isEncoding: true });
    const result = await request("PUT", `${streamPath(stream.name)}/prompt`, { prompt }).then(
      () => ({ accepted: prompt }),
      (error) => ({ error }),
    );
    if (call === latestCall.current) setOutcome(result);
  }

  function submit(event: Event) {
    event.preventDefault();
    void apply(text);
  }

  const typed = `${text} ${stream.prompt}`.toLowerCase().split(/\s+/);
  const chosen =
    stream.vocabulary?.map(({ words }) => typed.find((word) => words.includes(word)) ?? words[0] ?? "") ?? [];
  return (
    <form class="streams-prompt" onSubmit={submit}>
      <fieldset disabled={!hasScope("operate") || hasEnded(stream)}>
        <div class="streams-entry">
          <input
            aria-label="Prompt"
            aria-invalid={outcome.error !== undefined}
            autocomplete="off"
            value={text}
            onInput={(event) => setDraft(event.currentTarget.value)}
          />
          <button type="submit" class="primary">
            Change the prompt
          </button>
        </div>
        {stream.vocabulary?.map(({ label, words }, i) => (
          <Segmented
            key={label}
            label={label}
            value={chosen[i] ?? ""}
            options={words.map((word) => ({ value: word, label: word }))}
            onChange={(word) => apply(chosen.with(i, word).join(" "))}
          />
        ))}
      </fieldset>
      {outcome.error !== undefined && <Failure error={outcome.error} />}
      <small role="status">
        {stream.vocabulary && "This toy model knows only these words. "}
        Since frame {stream.prompt_frame}: <Name name={stream.prompt || "saved conditioning"} />.
        {outcome.isEncoding && " Encoding the new prompt…"}
        {outcome.accepted && " The new prompt applies at the next chunk."}
      </small>
      {!hasScope("operate") && (
        <small>
          This session can only watch. To change the prompt, run <code>distorch open</code> on the coordinator's
          machine.
        </small>
      )}
    </form>
  );
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { computed } from "@preact/signals";
import { useId, useState } from "preact/hooks";
import type { HistoryEntry } from "../../api.gen";
import { now } from "../../state/live";
import { Card, Command, Sentence, Status } from "../../ui";
import { categoryNames, titleOf, tones } from "./labels";

const timeFormat = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const dayFormat = new Intl.DateTimeFormat("en-GB", { weekday: "long", day: "numeric", month: "long" });

/** Changes at midnight only, so that the list is not drawn again every second. */
const today = computed(() => new Date(now.value).toDateString());

function nameDay(day: string): string {
  const yesterday = new Date(today.value);
  yesterday.setDate(yesterday.getDate() - 1);
  if (day === today.value) return "Today";
  return day === yesterday.toDateString() ? "Yesterday" : dayFormat.format(new Date(day));
}

function Time({ at }: { at: string }) {
  return <time dateTime={at}>{timeFormat.format(new Date(at))}</time>;
}

/** Shows entries, newest first, in one card for each day. */
export function Entries({ entries }: { entries: readonly HistoryEntry[] }) {
  const days = new Map<string, HistoryEntry[]>();
  for (const entry of entries) {
    const day = new Date(entry.time).toDateString();
    days.set(day, [...(days.get(day) ?? []), entry]);
  }
  return [...days].map(([day, ofDay]) => (
    <Card key={day} title={nameDay(day)}>
      <ol class="history-entries">
        {ofDay.map((entry) => (
          <Row key={entry.id} entry={entry} />
        ))}
      </ol>
    </Card>
  ));
}

function Row({ entry }: { entry: HistoryEntry }) {
  const [isOpen, setOpen] = useState(false);
  const titleId = useId();
  // The cause is a summary, and the event has the error as it was reported.
  const hasError = entry.cause !== undefined && entry.machine !== undefined && entry.events[0]?.text.includes(": ");
  return (
    <li class={`history-${entry.level}`}>
      <Time at={entry.time} />
      <Status tone={tones[entry.level]}>
        {entry.level !== "info" && <span class="sr-only">{entry.level}: </span>}
        {categoryNames[entry.category][0]}
      </Status>
      <div class="history-text">
        <p id={titleId} class="history-title">
          <Sentence text={titleOf(entry)} />{" "}
          {entry.last_time && (
            <span class="tag">
              {entry.count.toLocaleString("en")} times until <Time at={entry.last_time} />
            </span>
          )}
        </p>
        {(entry.cause || entry.outcome) && (
          <p class="soft">
            <Sentence text={entry.cause ?? ""} /> <Sentence text={entry.outcome ?? ""} />
          </p>
        )}
        {entry.fix && (
          <p class="history-fix">
            <b>Fix:</b> <Sentence text={entry.fix} />
          </p>
        )}
        {entry.command && <Command command={entry.command} />}
        {isOpen && (
          <ol class="history-events">
            {entry.events.map((event, i) => (
              <li key={i}>
                <Time at={event.time} /> <Sentence text={event.text} />
              </li>
            ))}
          </ol>
        )}
      </div>
      {(entry.events.length > 1 || hasError) && (
        <button
          type="button"
          class="small quiet"
          aria-expanded={isOpen}
          aria-describedby={titleId}
          onClick={() => setOpen(!isOpen)}
        >
          {entry.events.length > 1 ? `${entry.events.length} events` : "Details"}
        </button>
      )}
    </li>
  );
}

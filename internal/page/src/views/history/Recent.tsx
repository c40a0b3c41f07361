// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { clock } from "../../format";
import { isLoaded, objects } from "../../state/live";
import { Card, Loading, Sentence, Status } from "../../ui";
import { titleOf, tones } from "./labels";
import "./history.css";

/** A card with the newest entries of the history. */
export function RecentHistory({ limit = 5 }: { limit?: number }) {
  const entries = [...objects.history.value.values()].sort((a, b) => (a.id < b.id ? 1 : -1)).slice(0, limit);
  return (
    <Card title="Recently" aside={<a href="#/history">All history</a>}>
      {!isLoaded("history") ? (
        <Loading />
      ) : entries.length === 0 ? (
        <p class="soft">Nothing has happened yet.</p>
      ) : (
        <ul class="list history-recent">
          {entries.map((entry) => (
            <li key={entry.id}>
              <Status tone={tones[entry.level]}>
                {entry.level !== "info" && <span class="sr-only">{entry.level}: </span>}
              </Status>
              <div>
                <Sentence text={titleOf(entry)} />
                {entry.count > 1 && <span class="soft"> ({entry.count.toLocaleString("en")} times)</span>}
                {entry.cause && (
                  <small>
                    <Sentence text={entry.cause} />
                  </small>
                )}
              </div>
              <time class="soft" dateTime={entry.time}>
                {clock(entry.time)}
              </time>
            </li>
          ))}
        </ul>
      )}
    </Card>
  );
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { QueueSummary } from "../../api.gen";
import { percent } from "../../format";
import { Card, Name } from "../../ui";
import { count, Expected } from "./common";

/** Lists the clients that have prompts in the queue. */
export function Shares({ queue }: { queue: QueueSummary }) {
  const isFair = queue.order === "fair";
  const order = isFair ? (
    "Clients take turns by weight"
  ) : (
    <>
      Prompts start in ComfyUI's order. With <code>comfy.order: fair</code>, clients take turns.
    </>
  );
  return (
    <Card title="Shares" aside={order}>
      <ul class="queue-rows queue-shares">
        {queue.shares.map((share) => (
          <li key={share.client}>
            <div>
              <b>
                <Name name={share.client} />
              </b>
              {isFair && <small>Weight {share.weight}</small>}
            </div>
            <div class="queue-wide">
              <div class="bar thin" aria-hidden="true">
                {share.share > 0 && <i class="queue-done" style={{ "--n": 100 * share.share }} />}
                {share.share < 1 && <i class="fill-free" style={{ "--n": 100 * (1 - share.share) }} />}
              </div>
              <small>
                {count(share.running)} running ({percent(share.share)} of all) · {count(share.waiting)} waiting
              </small>
            </div>
            <div class="queue-end">
              <Expected expected={share.expected} />
            </div>
          </li>
        ))}
      </ul>
    </Card>
  );
}

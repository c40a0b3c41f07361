// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { objects } from "../../state/live";
import { Card } from "../../ui";
import { Entries } from "../deployment/List";

/** The Queue view of a cluster without a shared queue. It shows the current or last run of each model. */
export function OwnQueues() {
  const used = [...objects.deployment.value.values()]
    .filter(({ name }) => objects.activity.value.has(name))
    .sort((a, b) => a.title.localeCompare(b.title));
  return (
    <div class="stack">
      <Card title="Work on this cluster" aside={<a href="#/history">History</a>}>
        {used.length > 0 ? (
          <Entries deployments={used} />
        ) : (
          <p class="soft">
            No model is in use. Turn on <i>Use my other GPUs</i> in ComfyUI's sidebar, and queue several prompts.
          </p>
        )}
        <p class="note">ComfyUI lists the waiting prompts. Its distorch tab shows each PC's share of a queue.</p>
      </Card>
      <Card title="Share one queue between several ComfyUIs">
        <p class="soft">
          One ComfyUI does not need this. The coordinator can also accept prompts itself, and run each on the ComfyUI
          where it ends first. To turn that on, restart the coordinator with{" "}
          <code class="nowrap">--comfy-listen 127.0.0.1:8288</code> added to its command, or with that address in the
          setting <code>comfy.listen</code>.
        </p>
      </Card>
    </div>
  );
}

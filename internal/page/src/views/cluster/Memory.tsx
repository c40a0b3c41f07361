// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { Memory, MemoryOwner } from "../../api.gen";
import { gib } from "../../format";
import { Name, ownerColour, visible } from "../../ui";
import { labelOf } from "../deployment/common";

/** The label and the fill of the owners that are no deployment. */
export const OTHER_OWNERS = {
  lent: { label: "Lent to ComfyUI", class: "cluster-lent" },
  others: { label: "Other programs", class: "fill-other" },
  agent: { label: "distorch itself", class: "fill-mute" },
  reserve: { label: "Reserve", class: "cluster-reserve" },
};

function otherOwner({ kind }: MemoryOwner) {
  return kind === "deployment" || kind === "evicted" || kind === "donated" ? undefined : OTHER_OWNERS[kind];
}

export function ownerLabel(owner: MemoryOwner): string {
  if (owner.includes_child) return "ComfyUI jobs and other programs";
  const suffix =
    owner.kind === "evicted" ? ", kept after eviction" : owner.kind === "donated" ? ", for another machine" : "";
  return otherOwner(owner)?.label ?? `${labelOf(owner.name ?? "")}${suffix}`;
}

/** Fills an owner's part. The part that a deployment has planned and does not use now is pale. */
function Fill({ owner, text }: { owner: MemoryOwner; text?: string }) {
  const other = otherOwner(owner);
  if (other) return <span class={other.class} style={{ "--n": owner.bytes }} />;
  const used = Math.min(owner.used_bytes ?? owner.bytes, owner.bytes);
  return (
    <span class="cluster-owner" style={{ "--n": owner.bytes, "--owner": ownerColour(owner.name ?? "") }}>
      <span style={{ width: `${(100 * used) / owner.bytes}%` }}>{text && <Name name={text} />}</span>
    </span>
  );
}

/** Draws memory by owner. A bar is as wide as its share of `largest` bytes, so that GPUs can be compared. */
export function MemoryBar({ memory, largest = 0, thin }: { memory: Memory; largest?: number; thin?: boolean }) {
  const parts = memory.owners.map((owner) => `${visible(ownerLabel(owner))} ${gib(owner.bytes)}`);
  const summary = [...parts, `${gib(memory.free_bytes)} free`].join(", ");
  const width = Math.max(20, 100 * Math.min(1, memory.total_bytes / largest));
  return (
    <div
      class={thin ? "bar thin" : "bar"}
      style={{ "--w": `${width}%` }}
      role="img"
      aria-label={summary}
      title={summary}
    >
      {memory.owners.map((owner) => (
        <Fill
          key={`${owner.kind} ${owner.name}`}
          owner={owner}
          text={thin ? undefined : `${labelOf(owner.name ?? "")} · ${gib(owner.bytes)}`}
        />
      ))}
      {memory.free_bytes > 0 && <span class="fill-free" style={{ "--n": memory.free_bytes }} />}
    </div>
  );
}

/** Lists memory by owner, with the figures that a bar has no room for. */
export function MemoryTable({ memory, title }: { memory: Memory; title: string }) {
  return (
    <table class="cluster-owners">
      <caption>
        <Name name={title} />
      </caption>
      <tbody>
        {memory.owners.map((owner) => (
          <tr key={`${owner.kind} ${owner.name}`}>
            <th scope="row">
              <i class={otherOwner(owner)?.class} style={{ background: owner.name && ownerColour(owner.name) }} />
              <Name name={ownerLabel(owner)} />
              {owner.planned_bytes !== undefined && (
                <small>
                  {gib(owner.planned_bytes)} planned,{" "}
                  {owner.used_bytes === undefined ? "use unknown" : `${gib(owner.used_bytes)} in use`}
                </small>
              )}
            </th>
            <td>{gib(owner.bytes)}</td>
          </tr>
        ))}
        <tr>
          <th scope="row">
            <i class="fill-free" />
            Free
          </th>
          <td>{gib(memory.free_bytes)}</td>
        </tr>
      </tbody>
      <tfoot>
        <tr>
          <th scope="row">Total</th>
          <td>{gib(memory.total_bytes)}</td>
        </tr>
      </tfoot>
    </table>
  );
}

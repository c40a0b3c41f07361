// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { DeploymentLayout } from "../../api.gen";
import { Legend, Name, visible } from "../../ui";

type Row = DeploymentLayout["replicas"][number]["rows"][number];

const tierLabels = {
  device: "Resident",
  ram: "In RAM",
  donor: "On another GPU",
  remote: "On another machine",
  disk: "On disk",
} as const;

/** The height in pixels of a row that computes all tokens. */
const fullHeight = 44;

export function LayoutLegend({ layout }: { layout: DeploymentLayout }) {
  const tiers = new Set(layout.replicas.flatMap((r) => r.rows.flatMap((row) => row.ranges.map((range) => range.tier))));
  return <Legend items={[...tiers].map((tier) => ({ label: tierLabels[tier], class: `deployment-${tier}` }))} />;
}

/** Draws a plan with blocks from left to right and tokens from top to bottom. */
export function Layout({ layout }: { layout: DeploymentLayout }) {
  return (
    <div class={`deployment-layout${layout.blocks > 64 ? " deployment-dense" : ""}`}>
      {layout.replicas.map((replica) => (
        <div key={replica.label} class="deployment-replica">
          {replica.label && (
            <p class="soft">
              <Name name={replica.label} />
            </p>
          )}
          {replica.rows.map((row) => (
            <DeviceRow
              key={`${row.machine}/${row.device}/${row.ranges[0]?.first_block}`}
              row={row}
              blocks={layout.blocks}
              height={replica.rows.length > 8 ? 14 : fullHeight}
            />
          ))}
        </div>
      ))}
      <div class="deployment-axis soft" aria-hidden="true">
        <span>Block 0</span>
        <span>Block {layout.blocks - 1}</span>
      </div>
    </div>
  );
}

function DeviceRow({ row, blocks, height }: { row: Row; blocks: number; height: number }) {
  const cells = row.ranges.flatMap((range) =>
    Array.from({ length: range.blocks }, (_, i) => (
      <i
        key={range.first_block + i}
        class={`deployment-${range.tier}`}
        title={visible(range.text)}
        style={{ gridColumn: `${range.first_block + i + 1}` }}
      />
    )),
  );
  return (
    <div class="deployment-row">
      <div>
        <Name name={row.machine} />{" "}
        {row.lost ? (
          <span class="bad">lost</span>
        ) : (
          <span class="soft">
            <Name name={row.gpu} />
          </span>
        )}
        <p class="soft">{row.text}</p>
      </div>
      <div
        class={`deployment-blocks${row.lost ? " deployment-lost" : ""}`}
        role="img"
        aria-label={visible(row.ranges.map((range) => range.text).join(", "))}
        style={{ "--blocks": blocks, "--weights": row.weights, height: `${Math.max(10, height * row.tokens)}px` }}
      >
        {cells}
      </div>
    </div>
  );
}

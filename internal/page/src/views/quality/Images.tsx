// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { QualityReport } from "../../api.gen";
import { seconds } from "../../format";
import { Card, Name, Stat } from "../../ui";
import { Table } from "./Table";

const decibels = (value: number | undefined) => value?.toFixed(1) ?? "∞";

/** Shows a report on images: the previews of a rendering, the worst image's figures, and a table of several. */
export function Images({ report }: { report: QualityReport }) {
  const { points, rendering } = report;
  const worst = points[report.worst];
  const where = worst && points.length > 1 && <Name name={worst.label} />;
  return (
    <>
      <Previews report={report} />
      <Card>
        <div class="stats quality-stats">
          <Stat label="PSNR" value={decibels(worst?.psnr_db)} unit="dB" note={where} />
          <Stat label="Worst region" value={decibels(worst?.worst_region_psnr_db)} unit="dB" note={where} />
          <Stat label="SSIM" value={worst?.ssim?.toFixed(4) ?? "–"} note={where} />
        </div>
        <p class="note">
          {report.thresholds} {report.tolerance !== undefined && report.limit}
        </p>
      </Card>
      {(points.length > 1 || report.tolerance !== undefined) && (
        <Card title="Difference in each image">
          <Table report={report} />
          {(rendering?.frames ?? report.compared) > points.length && (
            <p class="note">Each row is the worst of several neighbours.</p>
          )}
        </Card>
      )}
    </>
  );
}

function Previews({ report }: { report: QualityReport }) {
  const { rendering, previews } = report;
  if (!rendering) return null;
  const sides = [
    { name: "Exact", jpeg: previews?.exact, time: rendering.exact_seconds },
    { name: `With ${report.method}`, jpeg: previews?.method, time: rendering.method_seconds },
    { name: `Difference × ${report.difference_gain}`, jpeg: previews?.difference },
  ];
  return (
    <Card title={rendering.frames > 1 ? `The worst of ${rendering.frames} frames` : "Both images"}>
      <div class="quality-previews">
        {sides.map(({ name, jpeg, time }) => (
          <figure key={name}>
            {jpeg && <img src={`data:image/jpeg;base64,${jpeg}`} alt={name} />}
            <figcaption>
              <b>{name}</b> {time !== undefined && <span class="soft">{seconds(time)}</span>}
            </figcaption>
          </figure>
        ))}
      </div>
      <p class="note">
        The times are those of sampling, without loading. These previews are compressed, so judge fine detail in the
        original files.
      </p>
    </Card>
  );
}

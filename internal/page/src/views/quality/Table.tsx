// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { QualityReport } from "../../api.gen";
import { Name, Status } from "../../ui";
import { deviation, pointName, resultOf } from "./labels";

/** Lists the values that the chart draws, and the other measures. */
export function Table({ report: { points, axis } }: { report: QualityReport }) {
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard must be able to scroll the table
    <section class="quality-table" tabIndex={0} aria-label="Differences">
      <table class="table">
        <thead>
          <tr>
            <th scope="col">{axis === "step" ? "Step" : points[0]?.image ? "Image" : "Tensor"}</th>
            <th scope="col">Result</th>
            {["Relative L2", "Largest error", "Differing values", "PSNR", "SSIM"].map((name) => (
              <th key={name} scope="col" class="end">
                {name}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {points.map((point, i) => (
            <tr key={i}>
              <th scope="row">
                <Name name={pointName(point, axis)} />
              </th>
              <td>
                <Status tone={resultOf(point).tone}>{resultOf(point).name}</Status>
                {point.not_finite > 0 && <span class="soft"> ({point.not_finite.toLocaleString("en")})</span>}
              </td>
              <td class="end">{point.not_finite_on_one_side > 0 ? "–" : deviation(point.relative_l2)}</td>
              <td class="end">{point.not_finite_on_one_side > 0 ? "–" : deviation(point.max_error)}</td>
              <td class="end">
                {point.differing.toLocaleString("en")} <span class="soft">of {point.values.toLocaleString("en")}</span>
              </td>
              <td class="end">{point.psnr_db === undefined ? "–" : `${point.psnr_db.toFixed(1)} dB`}</td>
              <td class="end">{point.ssim?.toFixed(4) ?? "–"}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  );
}

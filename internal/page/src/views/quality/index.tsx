// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { QualityReport, QualitySummary } from "../../api.gen";
import { clock } from "../../format";
import { href, replaceQuery, type ViewProps } from "../../router";
import { isLoaded, objects } from "../../state/live";
import { Card, Command, Failure, Loading, Name, PageHead, Segmented, Sentence, Stat, Status, Troubles } from "../../ui";
import { useFetched } from "../history/useFetched";
import { Chart } from "./Chart";
import { Images } from "./Images";
import { deviation, pointName, resultOf } from "./labels";
import { Table } from "./Table";
import "./quality.css";

const commands = { run: "run --check-every", compare: "compare" };

export default function Quality({ path, query }: ViewProps) {
  const summaries = [...objects.quality.value.values()].sort((a, b) => Date.parse(b.time) - Date.parse(a.time));
  const id = path[0] ?? summaries[0]?.id;
  if (id === undefined) {
    const isEmpty = isLoaded("quality");
    return (
      <>
        <PageHead
          title="Quality"
          answer={isEmpty && "Nothing has been compared yet. Each of these commands adds a report."}
        />
        {isEmpty ? <HowToMeasure /> : <Loading />}
      </>
    );
  }
  return <Selected id={id} summaries={summaries} showsTable={query.get("show") === "table"} />;
}

function HowToMeasure() {
  const [deployment] = objects.deployment.value.values();
  // The demo model encodes its own few words. Other models need a ComfyUI for their text encoder.
  const isDemo = deployment && /\bdistorch_demo\b/.test(`${deployment.title} ${deployment.description}`);
  const prompt = isDemo ? '"large red circle on blue"' : '"a red fox" --comfy http://127.0.0.1:8188';
  const run = `distorch run ${deployment?.name ?? "NAME"} --prompt ${prompt}`;
  return (
    <div class="cols">
      <Card title="Does splitting change the image?" class="quality-how">
        <p class="soft">
          This computes every fifth step again on a single GPU, and compares it with the cluster's result.
        </p>
        <Command command={`${run} --check-every 5`} label="run command" />
      </Card>
      <Card title="How far apart are two results?" class="quality-how">
        <p class="soft">
          This compares two images, latents, or folders that <code>distorch run --save-steps</code> wrote.
        </p>
        <Command command="distorch compare NEW OLD --tolerance 0.01" label="compare command" />
      </Card>
      <Card title="What does a faster method change?" class="quality-how">
        <p class="soft">
          This renders a prompt exactly and with the method. <i>State bits</i> compress the data between PCs to so many
          bits per value. In ComfyUI, choose <i>Compare with the exact image</i>.
        </p>
        <Command command={`${run} --compare --state-bits 3`} label="rendering command" />
      </Card>
    </div>
  );
}

function Selected({ id, summaries, showsTable }: { id: string; summaries: QualitySummary[]; showsTable: boolean }) {
  const { data, error, isLoading, retry } = useFetched<QualityReport>(`/v1/quality/${encodeURIComponent(id)}`);
  const summary = objects.quality.value.get(id);
  const verdict = summary && resultOf(summary);
  const report = isLoading ? undefined : data;
  return (
    <>
      <PageHead
        title="Quality"
        answer={summary?.headline}
        status={verdict && <Status tone={verdict.tone}>{verdict.name}</Status>}
      />
      {summary?.fix && verdict && (
        <Troubles
          troubles={[{ level: "error", what: `${verdict.name}.`, fix: summary.fix, command: summary.command }]}
        />
      )}
      <div class="cols quality-columns">
        <div class="stack">
          {isLoading && <Loading />}
          {error !== undefined && !report && <Failure error={error} retry={retry} />}
          {report &&
            (report.thresholds ? <Images report={report} /> : <Differences report={report} showsTable={showsTable} />)}
        </div>
        {summaries.length > 0 && <Reports summaries={summaries} selected={id} />}
      </div>
    </>
  );
}

function Differences({ report, showsTable }: { report: QualityReport; showsTable: boolean }) {
  const worst = report.points[report.worst];
  const noun = report.axis === "step" ? "Steps" : "Tensors";
  return (
    <>
      <Card>
        <div class="stats quality-stats">
          <Stat label={`${noun} that differ`} value={report.differing} unit={`of ${report.compared}`} />
          <Stat
            label="Largest relative L2"
            value={worst?.verdict === "not_finite" ? "NaN or ∞" : deviation(worst?.relative_l2)}
            note={worst && worst.verdict !== "identical" && <Name name={pointName(worst, report.axis)} />}
          />
          <Stat label="Tolerance" value={report.tolerance === undefined ? "None" : deviation(report.tolerance)} />
        </div>
      </Card>
      <Card
        title={`Difference in each ${report.axis}`}
        aside={
          <Segmented
            label="Form of the differences"
            value={showsTable ? "table" : "chart"}
            options={[
              { value: "chart", label: "Chart" },
              { value: "table", label: "Table" },
            ]}
            onChange={(show) => replaceQuery(show === "table" ? { show } : {})}
          />
        }
      >
        {showsTable ? <Table report={report} /> : <Chart report={report} />}
        <p class="note">
          {!showsTable && report.tolerance !== undefined && <i class="quality-limit-key" />}
          <b>
            <Sentence text={report.limit} />
          </b>{" "}
          The relative L2 is the size of the difference divided by the size of the reference, so 10<sup>−2</sup> is
          1&nbsp;%.
          {report.compared > report.points.length && " Each point is the worst of several neighbours."}
        </p>
      </Card>
    </>
  );
}

function Reports({ summaries, selected }: { summaries: QualitySummary[]; selected: string }) {
  return (
    <Card title="Reports" aside="Newest first">
      <ul class="quality-reports">
        {summaries.map(({ id, subject, reference, source, method, time, ...result }) => (
          <li key={id}>
            <a href={href(["quality", id])} aria-current={id === selected}>
              <span>
                <Name name={subject} /> <span class="soft">against</span> <Name name={reference} />
              </span>
              <small>
                <Status tone={resultOf(result).tone}>{resultOf(result).name}</Status> ·{" "}
                {method ? "two renderings" : commands[source]} · {clock(time)}
              </small>
            </a>
          </li>
        ))}
      </ul>
    </Card>
  );
}

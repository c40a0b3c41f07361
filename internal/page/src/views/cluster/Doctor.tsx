// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import type { Diagnosis, Finding } from "../../api.gen";
import { request } from "../../state/api";
import { Action, Name, Sentence, Status, visible } from "../../ui";

const TONES = { broken: "error", warning: "waiting", note: "idle", ok: "good" } as const;

/** A button that runs `distorch doctor` on one machine or on all, and its findings. children stand beside the button. */
export function Doctor({ machine, children }: { machine?: string; children?: ComponentChildren }) {
  const [diagnosis, setDiagnosis] = useState<Diagnosis>();
  const query = machine === undefined ? "" : `?${new URLSearchParams({ machine })}`;
  const isProblem = (finding: Finding) => finding.severity === "broken" || finding.severity === "warning";
  const others = diagnosis?.findings.filter((finding) => !isProblem(finding)) ?? [];
  return (
    <div class="cluster-doctor">
      <div class="row-wrap">
        <Action
          scope="operate"
          label={machine === undefined ? "Check all machines" : "Check"}
          title={machine === undefined ? "Check all machines?" : `Check ${visible(machine)}?`}
          command={`distorch doctor ${machine ?? "--cluster"}`}
          run={() => request<Diagnosis>("POST", `/v1/doctor${query}`).then(setDiagnosis)}
          small
        >
          <p>
            This examines drivers, PyTorch, disks, clocks and ports. It changes nothing, and skips machines that are
            running a model.
          </p>
        </Action>
        {children}
      </div>
      <p role="status">{diagnosis && <Sentence text={diagnosis.summary} />}</p>
      {diagnosis && <Findings findings={diagnosis.findings.filter(isProblem)} />}
      {others.length > 0 && (
        <details>
          <summary>Other results ({others.length})</summary>
          <Findings findings={others} />
        </details>
      )}
    </div>
  );
}

function Findings({ findings }: { findings: Finding[] }) {
  if (findings.length === 0) return null;
  return (
    <ul class="cluster-findings">
      {findings.map(({ severity, machine, check, subject, text, fix }, i) => (
        <li key={i}>
          <Status tone={TONES[severity]}>
            <span class="sr-only">{severity}: </span>
            <b>
              <Name name={[machine, subject ?? check].filter(Boolean).join(" · ")} />
            </b>
          </Status>{" "}
          <Sentence text={text} />
          {fix && (
            <small>
              Fix: <Sentence text={fix} />
            </small>
          )}
        </li>
      ))}
    </ul>
  );
}

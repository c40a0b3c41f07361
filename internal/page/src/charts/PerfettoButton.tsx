// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useState } from "preact/hooks";
import { requestBlob } from "../state/api";
import { Failure } from "../ui";

/** Saves a deployment's last step as a trace file. */
export function PerfettoButton({ deployment }: { deployment: string }) {
  const [error, setError] = useState<unknown>();
  async function save() {
    setError(undefined);
    try {
      const link = document.createElement("a");
      link.href = URL.createObjectURL(await requestBlob(`/v1/deployments/${encodeURIComponent(deployment)}/trace`));
      link.download = `${deployment}.trace.json`;
      link.click();
      setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
    } catch (failure) {
      setError(failure);
    }
  }
  return (
    <>
      <button type="button" class="small" title="Open the file at ui.perfetto.dev" onClick={save}>
        Export for Perfetto
      </button>
      {error !== undefined && <Failure error={error} />}
    </>
  );
}

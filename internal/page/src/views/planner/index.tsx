// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useEffect, useState } from "preact/hooks";
import type { PlannerAnswer, PlannerCatalogue, PlannerCluster, Trouble } from "../../api.gen";
import { parseAddress, type ViewProps } from "../../router";
import { request } from "../../state/api";
import { objects } from "../../state/live";
import { isLoopback, openCommand } from "../../state/openCommand";
import { errorMessage, Failure, Loading, PageHead } from "../../ui";
import type { Ask, Backend } from "./backend";
import { Planner, title } from "./Planner";

const ask: Ask = (question, signal) => request<PlannerAnswer>("POST", "/v1/what-if", question, signal);

const commandFor = isLoopback ? (fragment: string) => openCommand(parseAddress(fragment)) : undefined;

interface Loaded {
  backend: Backend;
  notices: Trouble[];
}

/** Fetches the catalogue and the cluster. If the deployment is unknown, it starts from the cluster alone. */
async function load(deployment: string | null, signal: AbortSignal): Promise<Loaded> {
  const notices: Trouble[] = [];
  const getCluster = (query = "") => request<PlannerCluster>("GET", `/v1/what-if/cluster${query}`, undefined, signal);
  const getDeployment = (name: string) =>
    getCluster(`?deployment=${encodeURIComponent(name)}`).catch((error) => {
      notices.push({ level: "warning", what: "Cannot start from that deployment.", fix: errorMessage(error) });
      return getCluster();
    });
  const [catalogue, cluster] = await Promise.all([
    request<PlannerCatalogue>("GET", "/v1/what-if/catalogue", undefined, signal),
    deployment ? getDeployment(deployment) : getCluster(),
  ]);
  return { notices, backend: { catalogue, cluster: cluster.question.machines?.length ? cluster : undefined, ask } };
}

/** PlannerView is the Planner with the coordinator as its backend. */
export default function PlannerView({ query }: ViewProps) {
  const deployment = query.get("deployment");
  // The cluster is fetched again when a machine joins, leaves or finishes measuring.
  const machines = [...objects.machine.value.values()].map(({ name, state }) => `${name}:${state}`).join();
  const [loaded, setLoaded] = useState<Loaded>();
  const [error, setError] = useState<Error>();
  const [attempt, setAttempt] = useState(0);

  useEffect(() => {
    const controller = new AbortController();
    setError(undefined);
    load(deployment, controller.signal).then(setLoaded, (failure) => controller.signal.aborted || setError(failure));
    return () => controller.abort();
  }, [deployment, machines, attempt]);

  if (loaded)
    return <Planner backend={loaded.backend} query={query} notices={loaded.notices} commandFor={commandFor} />;
  return (
    <>
      <PageHead title={title} answer="Try GPUs and networks before you buy them." />
      {error ? <Failure error={error} retry={() => setAttempt(attempt + 1)} /> : <Loading />}
    </>
  );
}

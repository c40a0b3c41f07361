// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { Cluster } from "../../api.gen";
import { href, type ViewProps } from "../../router";
import { connection, isLoaded, objects } from "../../state/live";
import { Card, Empty, Loading, Name, PageHead, Troubles } from "../../ui";
import { RecentHistory } from "../history/Recent";
import { Copies } from "./Copies";
import { Doctor } from "./Doctor";
import { Links } from "./Links";
import { Machines } from "./Machines";
import { Models } from "./Models";
import "./cluster.css";

/** The Cluster view. The query parameter "machine" opens that machine's details. */
export default function ClusterView({ query }: ViewProps) {
  const cluster = objects.cluster.value.get("cluster");
  if (!cluster || !isLoaded("machine")) {
    return (
      <>
        <PageHead title="Cluster" />
        <Loading label="Reading the cluster…" />
      </>
    );
  }
  const hasLinks = cluster.registered > 1;
  const add = (
    <a class="button primary" href="#/add">
      Add a machine
    </a>
  );
  const plan = (
    <a class="button" href={href(["planner"], { from: "cluster" })}>
      Plan with these machines
    </a>
  );
  return (
    <>
      <PageHead
        title="Cluster"
        answer={cluster.headline}
        actions={
          <>
            {cluster.registered > 0 && plan}
            {add}
          </>
        }
      />
      <Troubles troubles={cluster.troubles} />
      {cluster.machines === 0 ? (
        <Empty title="The cluster has no machines yet">
          <a href="#/add">Add a machine</a> with one pasted line, or <a href="#/planner">see what your GPUs could do</a>{" "}
          first.
        </Empty>
      ) : (
        <Machines opened={query.get("machine")} />
      )}
      <div class="cols cluster-columns">
        <div class="stack">
          {cluster.registered > 0 && <Models />}
          {cluster.registered > 0 && <Copies machines={cluster.registered} />}
          {hasLinks && <Links cluster={cluster} />}
          {!hasLinks && <Health cluster={cluster} />}
        </div>
        <div class="stack">
          <RecentHistory limit={6} />
          {hasLinks && <Health cluster={cluster} />}
        </div>
      </div>
    </>
  );
}

/** Lists the coordinators, and offers doctor's checks of all machines. */
function Health({ cluster }: { cluster: Cluster }) {
  return (
    <Card title="Health">
      <ul class="list">
        {cluster.coordinators.map((coordinator) => (
          <li key={coordinator.name}>
            <div>
              <Name name={coordinator.name} />
              <small>
                {coordinator.leader ? "Leading coordinator" : "Coordinator"} · <Name name={coordinator.version} />
              </small>
            </div>
            {connection.value === "live" && (
              <span class={coordinator.reachable ? "soft" : "bad"}>
                {coordinator.reachable ? "Reachable" : "Does not answer"}
              </span>
            )}
          </li>
        ))}
      </ul>
      {cluster.machines > 0 && <Doctor />}
    </Card>
  );
}

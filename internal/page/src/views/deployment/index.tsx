// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { href, type ViewProps } from "../../router";
import { isLoaded, objects } from "../../state/live";
import { Empty, Loading, Name, PageHead } from "../../ui";
import { Detail } from "./Detail";
import { List } from "./List";
import "./deployment.css";

export default function Deployments({ path }: ViewProps) {
  const [name] = path;
  if (!isLoaded("deployment")) {
    return (
      <div class="stack">
        <PageHead title="Deployments" answer="The coordinator is reading the cluster's records." />
        <Loading />
      </div>
    );
  }
  if (!name) return <List />;
  const deployment = objects.deployment.value.get(name);
  if (deployment) return <Detail deployment={deployment} />;
  return (
    <div class="stack">
      <PageHead
        title="No such deployment"
        answer={
          <>
            There is no deployment named <Name name={name} />.
          </>
        }
      />
      <Empty title="It may have been unloaded">
        <a href={href(["deployments"])}>Show all deployments</a>
      </Empty>
    </div>
  );
}

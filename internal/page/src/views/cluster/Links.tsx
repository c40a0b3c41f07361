// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { Cluster, Link } from "../../api.gen";
import { percent, rate, seconds } from "../../format";
import { href } from "../../router";
import { objects } from "../../state/live";
import { Card, Legend, Name, Sentence, visible } from "../../ui";
import { labelOf } from "../deployment/common";

/** The number of links in the list before the rest is collapsed. */
const MAX_LISTED = 6;

const LEGEND = [
  { label: "In use", class: "cluster-used" },
  { label: "A model waits", class: "fill-wait" },
];

function describeUse(link: Link): string {
  const waits = link.waits.map((wait) => `${labelOf(wait.deployment)} waits ${percent(wait.share)} of a call`);
  return waits.join(", ") || link.deployments.map(labelOf).join(", ");
}

/** The network between the machines: a matrix of all links, or in a large cluster a list of those in use. */
export function Links({ cluster }: { cluster: Cluster }) {
  const links = [...objects.link.value.values()];
  const isWaiting = links.some((link) => link.waits.length > 0);
  return (
    <Card
      title="Links"
      class="cluster-links"
      aside={cluster.all_links ? <Legend items={LEGEND} /> : "In use, slowest first"}
    >
      {cluster.all_links ? <Matrix links={links} /> : <List links={links} omitted={cluster.omitted_links} />}
      <p class={isWaiting ? "note cluster-waits" : "note"}>
        <Sentence text={cluster.link_summary} />{" "}
        {isWaiting && <a href={href(["planner"], { from: "cluster" })}>Compare networks in the planner</a>}
      </p>
    </Card>
  );
}

function Cell({ link }: { link: Link | undefined }) {
  if (!link) return <td />;
  const gigabits = (link.bytes_per_second * 8) / 1e9;
  const use = link.waits.length > 0 ? "fill-wait" : link.deployments.length > 0 ? "cluster-used" : "cluster-unused";
  const detail = visible([`${seconds(link.latency_seconds)} latency`, describeUse(link)].filter(Boolean).join(", "));
  return (
    <td class={use} title={detail}>
      {gigabits > 0
        ? `${link.measured ? "" : "~"}${gigabits < 10 ? gigabits.toPrecision(2) : Math.round(gigabits)}`
        : "?"}
      <span class="cluster-latency" aria-hidden="true">
        {link.waits.length > 0 ? "waits" : seconds(link.latency_seconds)}
      </span>
      <span class="sr-only">, {detail}</span>
    </td>
  );
}

function Matrix({ links }: { links: Link[] }) {
  const names = [...new Set(links.map((link) => link.from))].sort(new Intl.Collator("en", { numeric: true }).compare);
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: a region that scrolls must be reachable by keyboard
    <section class="cluster-scroll" aria-label="Rates of the links" tabIndex={0}>
      <table class="cluster-matrix" style={{ "--columns": names.length }}>
        <caption>
          Gbit/s and latency from row to column{links.some((link) => !link.measured) && "; ~ is an estimate"}
        </caption>
        <thead>
          <tr>
            <td />
            {names.map((name) => (
              <th key={name} scope="col" title={visible(name)}>
                <Name name={name} />
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {names.map((from) => (
            <tr key={from}>
              <th scope="row" title={visible(from)}>
                <Name name={from} />
              </th>
              {names.map((to) => (
                <Cell key={to} link={objects.link.value.get(`${from}>${to}`)} />
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  );
}

function List({ links, omitted }: { links: Link[]; omitted: number }) {
  const rows = links
    .toSorted((a, b) => b.waits.length - a.waits.length || a.bytes_per_second - b.bytes_per_second)
    .map((link) => (
      <li key={`${link.from}>${link.to}`}>
        <div>
          <Name name={link.from} /> to <Name name={link.to} />
          <small class={link.waits.length > 0 ? "warn" : ""}>
            <Name name={describeUse(link)} />
          </small>
        </div>
        <span class="end">
          {link.measured ? "" : "about "}
          {rate(link.bytes_per_second)}
          <small>{seconds(link.latency_seconds)}</small>
        </span>
      </li>
    ));
  const rest = rows.splice(MAX_LISTED);
  return (
    <>
      <ul class="list">{rows}</ul>
      {rest.length > 0 && (
        <details class="cluster-more">
          <summary>{rest.length + omitted} more</summary>
          <ul class="list">{rest}</ul>
          {omitted > 0 && <p class="note">The {omitted} fastest links are not listed.</p>}
        </details>
      )}
    </>
  );
}

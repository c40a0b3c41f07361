// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useRef } from "preact/hooks";
import type { HistoryCategory, HistoryPage } from "../../api.gen";
import { href, replaceQuery, type ViewProps } from "../../router";
import { connection, objects } from "../../state/live";
import { Empty, Failure, Loading, PageHead, Segmented, Troubles, visible } from "../../ui";
import { labelOf } from "../deployment/common";
import { Entries } from "./Entries";
import { categoryNames } from "./labels";
import { useFetched } from "./useFetched";
import "./history.css";

const FILTERS = ["category", "level", "machine", "deployment"];

/** Returns the parameters of the query that have one of the names and a value. */
function pick(query: URLSearchParams, names: string[]): Record<string, string> {
  return Object.fromEntries([...query].filter(([name, value]) => value && names.includes(name)));
}

export default function History({ query }: ViewProps) {
  const search = new URLSearchParams(pick(query, [...FILTERS, "before"]));
  const { data, error, isLoading, retry } = useFetched<HistoryPage>(`/v1/history?${search}`, objects.history.value);
  const isFiltered = search.size > 0;
  // The shell already reports a lost connection above the old entries.
  const isFailing = error !== undefined && (!data || connection.value === "live");
  return (
    <>
      <PageHead title="History" answer={data?.headline} />
      {isFailing && <Failure error={error} retry={retry} />}
      {isFailing && !data && isFiltered && <a href="#/history">Show the whole history</a>}
      {!data && isLoading && <Loading />}
      {data && (
        <div class="stack" aria-busy={isLoading}>
          <Troubles troubles={data.troubles} />
          {(isFiltered || data.total > 0) && <Filters page={data} query={query} />}
          <Entries entries={data.entries} />
          {data.entries.length > 0 ? (
            <Pager page={data} query={query} />
          ) : isFiltered ? (
            <Empty title="No entry matches these filters">
              <a href="#/history">Show the whole history</a>
            </Empty>
          ) : (
            <Empty title="The history is empty" command="distorch events --follow">
              Failovers, new plans, evictions and slow steps appear here with their causes, as they happen.
            </Empty>
          )}
        </div>
      )}
    </>
  );
}

interface PartProps {
  page: HistoryPage;
  query: URLSearchParams;
}

function Filters({ page, query }: PartProps) {
  const set = (name: string, value: string) =>
    replaceQuery(pick(new URLSearchParams({ ...pick(query, FILTERS), [name]: value }), FILTERS));
  const select = (name: string, all: string, values: string[], nameOf = visible) => {
    const value = query.get(name) ?? "";
    return (
      <select aria-label={`Filter by ${name}`} value={value} onChange={(e) => set(name, e.currentTarget.value)}>
        {[...new Set(["", ...values, value])].map((option) => (
          <option key={option} value={option}>
            {option ? nameOf(option) : all}
          </option>
        ))}
      </select>
    );
  };
  const categories = page.categories.map(({ category, count }) => ({
    value: category,
    label: (
      <span>
        {categoryNames[category][1]} <span class="history-count">{count}</span>
      </span>
    ),
  }));
  return (
    <div class="history-filters">
      <Segmented<string>
        label="Filter by category"
        value={query.get("category") ?? ""}
        options={[{ value: "", label: "All" }, ...categories]}
        onChange={(value) => set("category", value)}
      />
      <div>
        {select(
          "category",
          "All categories",
          categories.map(({ value }) => value),
          (name) => categoryNames[name as HistoryCategory]?.[1] ?? visible(name),
        )}
        {select("level", "All levels", ["warning", "error"], (level) => (level === "error" ? "Errors" : "Problems"))}
        {select("machine", "All machines", page.machines)}
        {select("deployment", "All deployments", page.deployments, (name) => visible(labelOf(name)))}
      </div>
    </div>
  );
}

function Pager({ page, query }: PartProps) {
  const pager = useRef<HTMLElement>(null);
  const filters = pick(query, FILTERS);
  const returnToTop = () => {
    pager.current?.closest("main")?.focus();
    scrollTo(0, 0);
  };
  return (
    <nav ref={pager} class="row-wrap history-pager" aria-label="Pages of the history">
      <span class="soft">
        {page.entries.length} of {page.total.toLocaleString("en")} {page.total === 1 ? "entry" : "entries"}
      </span>
      {query.get("before") && (
        <a class="button" href={href(["history"], filters)} onClick={returnToTop}>
          Newest
        </a>
      )}
      {page.next && (
        <a class="button" href={href(["history"], { ...filters, before: page.next })} onClick={returnToTop}>
          Older
        </a>
      )}
    </nav>
  );
}

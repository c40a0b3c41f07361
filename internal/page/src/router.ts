// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { signal } from "@preact/signals";

/** The part of the address after "#". Each view receives it without the first segment of the path. */
export interface ViewProps {
  path: string[];
  query: URLSearchParams;
}

/** Parses a fragment such as "#/deployments/flux?step=3". It returns null if the fragment is damaged. */
export function parseAddress(fragment: string): ViewProps | null {
  const [, path = "", query = ""] = /^#?([^?]*)\??(.*)$/s.exec(fragment) ?? [];
  if (path !== "" && !path.startsWith("/")) return null;
  try {
    return { path: path.split("/").filter(Boolean).map(decodeURIComponent), query: new URLSearchParams(query) };
  } catch {
    return null;
  }
}

/** The current address, or null if it is damaged. */
export const address = signal(parseAddress(location.hash));

/** Returns the address of a view, with every segment escaped. */
export function href(path: string[], query?: URLSearchParams | Record<string, string>): string {
  const search = new URLSearchParams(query).toString();
  return `#/${path.map((segment) => encodeURIComponent(segment)).join("/")}${search && `?${search}`}`;
}

/** Updates `address` from the address bar. */
export function readAddress(): void {
  address.value = parseAddress(location.hash);
}

/** Changes the address without adding an entry to the browser's history. */
export function replaceAddress(fragment: string): void {
  history.replaceState(null, "", fragment);
  readAddress();
}

/** Changes the query without adding an entry to the browser's history or moving the focus. */
export function replaceQuery(query: URLSearchParams | Record<string, string>): void {
  replaceAddress(href(address.peek()?.path ?? [], query));
}

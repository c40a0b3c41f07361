// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { href, type ViewProps } from "../router";

/** Whether `distorch open` serves this page. Its address then works only on this machine, while the command runs. */
export const isLoopback = ["127.0.0.1", "localhost", "[::1]"].includes(location.hostname);

/** Returns the command that makes a sign-in link to a view of this page. */
export function openCommand(view: ViewProps | null): string {
  const base = location.origin + location.pathname.replace(/\/[^/]*$/, "");
  // Any link can set the view. href escapes all that a shell expands in double quotes, except "!".
  const target = view ? href(view.path, view.query).slice("#/".length).replaceAll("!", "%21") : "";
  return ["distorch open", !isLoopback && `--url ${base}`, target && `--view "${target}"`].filter(Boolean).join(" ");
}

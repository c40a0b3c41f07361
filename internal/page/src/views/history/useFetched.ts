// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useEffect, useRef, useState } from "preact/hooks";
import { request } from "../../state/api";
import { connection } from "../../state/live";

/** The shortest time between two requests that live changes cause. */
const REFRESH_MS = 1000;

interface Fetched<T> {
  /** The last answer. While isLoading, it is the answer to the previous path. */
  data?: T;
  error?: unknown;
  isLoading: boolean;
  retry: () => void;
}

/** Gets a path, and gets it again after `version` has changed or the connection has returned. */
export function useFetched<T>(path: string, version?: unknown): Fetched<T> {
  const [state, setState] = useState<{ path?: string; data?: T; error?: unknown }>({});
  const refresh = useRef(() => {});
  const isLive = connection.value === "live";

  useEffect(() => refresh.current(), [version, isLive]);
  useEffect(() => {
    const abort = new AbortController();
    let isBusy = false;
    let isOutdated = false;
    async function load() {
      isOutdated = true;
      if (isBusy) return;
      for (isBusy = true; isOutdated && !abort.signal.aborted;) {
        isOutdated = false;
        try {
          setState({ path, data: await request<T>("GET", path, undefined, abort.signal) });
        } catch (error) {
          if (abort.signal.aborted) return;
          setState((old) => ({ path, error, data: old.path === path ? old.data : undefined }));
        }
        await new Promise((done) => setTimeout(done, REFRESH_MS));
      }
      isBusy = false;
    }
    refresh.current = () => {
      if (connection.peek() === "live") void load();
    };
    void load();
    return () => abort.abort();
  }, [path]);

  const isLoading = state.path !== path;
  return { data: state.data, error: isLoading ? undefined : state.error, isLoading, retry: () => refresh.current() };
}

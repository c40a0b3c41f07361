// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useEffect, useRef, useState } from "preact/hooks";
import { requestBlob } from "../../state/api";

/** Shows a running prompt's latest preview. It fetches one at a time, whenever `previews` has grown. */
export function Preview({ id, previews }: { id: string; previews: number }) {
  const [url, setUrl] = useState<string>();
  const isFetching = useRef(false);
  const [abort] = useState(() => new AbortController());

  useEffect(() => () => abort.abort(), []);
  useEffect(() => () => url && URL.revokeObjectURL(url), [url]);
  useEffect(() => {
    if (previews === 0 || isFetching.current) return;
    isFetching.current = true;
    requestBlob(`/v1/prompts/${encodeURIComponent(id)}/preview`, abort.signal)
      .then((blob) => abort.signal.aborted || blob.size === 0 || setUrl(URL.createObjectURL(blob)))
      .catch(() => {}) // The next preview replaces this one.
      .finally(() => {
        isFetching.current = false;
      });
  }, [previews]);

  return <div class="queue-preview">{url ? <img src={url} alt="Latest preview" /> : "No preview"}</div>;
}

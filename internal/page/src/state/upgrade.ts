// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

const STORAGE_KEY = "distorch.reloaded";
/** During a rolling upgrade, coordinators serve different pages. This interval prevents a reload loop. */
const MIN_RELOAD_INTERVAL_MS = 60_000;
const RETRY_MS = 500;

let loadedDigest: string | undefined;
let retry: number | undefined;

/**
 * Reloads the page if the digest differs from that of the first snapshot. The session and the address
 * survive. The reload waits while a dialog is open.
 */
export function reloadIfUpgraded(digest: string): void {
  loadedDigest ??= digest;
  clearTimeout(retry);
  if (digest === loadedDigest) return;
  try {
    const sinceReload = Math.abs(Date.now() - Number(sessionStorage.getItem(STORAGE_KEY)));
    if (sinceReload < MIN_RELOAD_INTERVAL_MS || document.querySelector("dialog[open]")) {
      retry = setTimeout(() => reloadIfUpgraded(digest), RETRY_MS);
      return;
    }
    sessionStorage.setItem(STORAGE_KEY, String(Date.now()));
    location.reload();
  } catch {
    // The browser blocks storage, so a reload would lose the session.
  }
}

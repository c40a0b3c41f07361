// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { signal } from "@preact/signals";
import type { Scope } from "../api.gen";

export interface Session {
  /** Missing in a session that an earlier release has stored. */
  name?: string;
  token: string;
  scopes: Scope[];
  expires: string;
}

/** Why the page has no session. */
export type SignedOutReason =
  "no_link" | "link_refused" | "expired" | "revoked" | "signing_out" | "signed_out" | "still_valid";

// Cookies would also be sent to other ports of this host, such as ComfyUI's. sessionStorage is per origin and tab.
const STORAGE_KEY = "distorch.session";

function loadSession(): Session | undefined {
  try {
    const stored = JSON.parse(sessionStorage.getItem(STORAGE_KEY) ?? "{}") as Session;
    return typeof stored.token === "string" && Array.isArray(stored.scopes) ? stored : undefined;
  } catch {
    return undefined;
  }
}

export const session = signal(loadSession());
export const signedOutReason = signal<SignedOutReason>("no_link");

/** Replaces the session, and stores it so that it survives a reload. */
export function setSession(next: Session | undefined): void {
  session.value = next;
  try {
    if (next) sessionStorage.setItem(STORAGE_KEY, JSON.stringify(next));
    else sessionStorage.removeItem(STORAGE_KEY);
  } catch {
    // The browser blocks storage. The session then lasts until the next reload.
  }
}

/** Forgets the session, and records the reason for the sign-in screen. */
export function endSession(reason: SignedOutReason): void {
  signedOutReason.value = reason;
  setSession(undefined);
}

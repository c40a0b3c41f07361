// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { signal } from "@preact/signals";
import { readAddress, replaceAddress } from "../router";
import { ApiError, request } from "./api";
import { endSession, type Session, session, setSession } from "./session";

/** The sign-in in progress. It has an error if the coordinator could not be asked. */
export const pendingSignIn = signal<{ code: string; error?: unknown } | undefined>(undefined);

const SIGN_IN_TIMEOUT_MS = 15_000;

/** Follows the address bar. A one-time code is removed from it at once, and exchanged for a session. */
export function followAddress(): void {
  const [, code, view = "/"] = /^#([0-9a-f]{32})(\/.*)?$/is.exec(location.hash) ?? [];
  if (!code) {
    readAddress();
    return;
  }
  replaceAddress(`#${view}`);
  void signIn(code.toLowerCase());
}

/** Exchanges a one-time code for a session. If the code is refused, an existing session continues. */
export async function signIn(code: string): Promise<void> {
  pendingSignIn.value = { code };
  try {
    setSession(await request<Session>("POST", "/v1/session", { code }, AbortSignal.timeout(SIGN_IN_TIMEOUT_MS)));
  } catch (error) {
    if (!(error instanceof ApiError && error.status === 401)) {
      pendingSignIn.value = { code, error };
      return;
    }
    if (!session.peek()) endSession("link_refused");
  }
  pendingSignIn.value = undefined;
}

/** Revokes the token. The page forgets it even if the coordinator is unreachable. */
export function signOut(): void {
  request("DELETE", "/v1/session").catch(() => undefined);
  endSession("signed_out");
}

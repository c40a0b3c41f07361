// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { signal } from "@preact/signals";
import { address, href, readAddress, replaceAddress } from "../router";
import { ApiError, request } from "./api";
import { endSession, type Session, session, setSession, signedOutReason } from "./session";

/** The sign-in in progress. It has an error if the coordinator could not be asked. */
export const pendingSignIn = signal<{ code: string; error?: unknown } | undefined>(undefined);

/** The name of the session that this tab has signed out of. */
export const lastSessionName = signal<string | undefined>(undefined);

const TIMEOUT_MS = 15_000;

/**
 * Follows the address bar. A one-time code is removed from it at once, and exchanged for a session.
 * A link without a view keeps the one that this tab was opened for.
 */
export function followAddress(): void {
  const [, code, view] = /^#([0-9a-f]{32})(\/.*)?$/is.exec(location.hash) ?? [];
  if (!code) {
    readAddress();
    return;
  }
  const previous = address.peek();
  replaceAddress(view ? `#${view}` : href(previous?.path ?? [], previous?.query));
  void signIn(code.toLowerCase());
}

/** Exchanges a one-time code for a session. If the code is refused, an existing session continues. */
export async function signIn(code: string): Promise<void> {
  pendingSignIn.value = { code };
  try {
    setSession(await request<Session>("POST", "/v1/session", { code }, AbortSignal.timeout(TIMEOUT_MS)));
  } catch (error) {
    if (!(error instanceof ApiError && error.status === 401)) {
      pendingSignIn.value = { code, error };
      return;
    }
    if (!session.peek()) endSession("link_refused");
  }
  pendingSignIn.value = undefined;
}

/** Revokes the token. The page forgets it at once, and reports it as still valid unless the coordinator confirms. */
export async function signOut(): Promise<void> {
  const isRevoked = request("DELETE", "/v1/session", undefined, AbortSignal.timeout(TIMEOUT_MS)).then(
    () => true,
    (error) => error instanceof ApiError && error.status === 401,
  );
  lastSessionName.value = session.peek()?.name;
  endSession("signing_out");
  const outcome = (await isRevoked) ? "signed_out" : "still_valid";
  if (signedOutReason.peek() === "signing_out") signedOutReason.value = outcome;
}

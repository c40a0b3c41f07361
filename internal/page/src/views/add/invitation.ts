// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { signal } from "@preact/signals";
import { useEffect, useState } from "preact/hooks";
import type { Invite, InviteStatus } from "../../api.gen";
import { request } from "../../state/api";
import { connection, now } from "../../state/live";

const POLL_MS = 1000;

export interface Invitation {
  invite: Invite;
  status: InviteStatus;
  /** When the status last changed, in milliseconds of the coordinator's clock. */
  since: number;
}

/** The open invitation. It lives outside the view, so that it survives a visit to another view. */
export const invitation = signal<Invitation | undefined>(undefined);

/** Revokes the open invitation, and creates another. If the first step fails, the open one stays on the screen. */
export async function createInvitation(): Promise<void> {
  const previous = invitation.peek();
  if (previous?.status.state === "waiting") await request("DELETE", `/v1/invites/${previous.invite.id}`);
  const invite = await request<Invite>("POST", "/v1/invites");
  invitation.value = { invite, status: { state: "waiting", expires: invite.expires }, since: now.peek() };
}

/** Polls the open invitation until it is used or has expired. It returns the error of the last poll, if any. */
export function usePolling(): unknown {
  const [error, setError] = useState<unknown>();
  const current = invitation.value;
  const isLive = connection.value === "live";
  useEffect(() => {
    if (current?.status.state !== "waiting" || !isLive) return undefined;
    const stop = new AbortController();
    const poll = async () => {
      try {
        const status = await request<InviteStatus>("GET", `/v1/invites/${current.invite.id}`, undefined, stop.signal);
        setError(undefined);
        // A late answer about a replaced invitation must not hide its successor.
        const isCurrent = invitation.peek() === current;
        if (isCurrent && status.state !== "waiting") invitation.value = { ...current, status, since: now.peek() };
      } catch (failure) {
        if (!stop.signal.aborted) setError(failure);
      }
      if (!stop.signal.aborted) timer = setTimeout(poll, POLL_MS);
    };
    let timer = setTimeout(poll, POLL_MS);
    return () => {
      stop.abort();
      clearTimeout(timer);
      setError(undefined);
    };
  }, [current, isLive]);
  return error;
}

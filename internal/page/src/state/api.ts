// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { ErrorBody, Scope } from "../api.gen";
import { endSession, session } from "./session";

/** A failed request. The status is 0 and the code is "unreachable" if there was no answer. */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    readonly code: ErrorBody["error"]["code"] | "unreachable",
    message: string,
    readonly details?: ErrorBody["error"]["details"],
  ) {
    super(message);
  }
}

/** Reports whether the session has a scope. */
export function hasScope(scope: Scope): boolean {
  return session.value?.scopes.includes(scope) ?? false;
}

/** Sends a request with the session's token, and throws an ApiError unless it succeeds. A 401 ends the session. */
export async function send(method: string, path: string, body?: unknown, signal?: AbortSignal): Promise<Response> {
  // A sign-in is independent of the current session, which must survive a refused link.
  const used = method === "POST" && path === "/v1/session" ? undefined : session.peek();
  const headers = new Headers();
  if (used) headers.set("Authorization", `Bearer ${used.token}`);
  if (body !== undefined) headers.set("Content-Type", "application/json");
  let response: Response;
  try {
    // The path is made relative, because a proxy may serve the page below a prefix.
    const url = path.replace(/^\/*/, "./");
    response = await fetch(url, { method, headers, body: JSON.stringify(body), signal, credentials: "same-origin" });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new ApiError(
      0,
      "unreachable",
      `There is no answer from ${location.host}. Check that \`distorch open\` is still running.`,
    );
  }
  if (response.ok) return response;
  if (response.status === 401 && used && used === session.peek()) {
    endSession(Date.parse(used.expires) <= Date.now() ? "expired" : "revoked");
  }
  throw await readError(response);
}

async function readError(response: Response): Promise<ApiError> {
  const body = (await response.json().catch(() => null)) as Partial<ErrorBody> | null;
  if (body?.error?.message)
    return new ApiError(response.status, body.error.code, body.error.message, body.error.details);
  return new ApiError(
    response.status,
    "unavailable",
    `${location.host} answered with HTTP ${response.status}. Check that the coordinator is running.`,
  );
}

/** Sends a request and returns its JSON answer. T is void for an answer without a body. */
export async function request<T>(method: string, path: string, body?: unknown, signal?: AbortSignal): Promise<T> {
  const text = await (await send(method, path, body, signal)).text();
  return (text ? JSON.parse(text) : undefined) as T;
}

/** Downloads a file. A plain link cannot do that, because it would not send the token. */
export async function requestBlob(path: string, signal?: AbortSignal): Promise<Blob> {
  return (await send("GET", path, undefined, signal)).blob();
}

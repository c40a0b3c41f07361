// Copyright The distorch authors.
// SPDX-License-Identifier: GPL-3.0-or-later

// The part of ComfyUI's module scripts/api.js that the typed scripts use.
export const api: {
  clientId?: string;
  fetchApi(route: string, options?: RequestInit): Promise<Response>;
  addEventListener(event: "promptQueued" | "graphChanged" | "reconnecting" | "reconnected", listener: () => void): void;
  addEventListener<T>(
    event: "distorch_check" | "executed" | "promptQueueing" | "status",
    listener: (event: CustomEvent<T>) => void,
  ): void;
  dispatchCustomEvent?(type: string, detail?: unknown): boolean;
  queuePrompt(position: number, prompt: { output: unknown; workflow: unknown }): Promise<unknown>;
  apiURL(route: string): string;
};

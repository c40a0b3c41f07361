// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { batch, type ReadonlySignal, type Signal, signal } from "@preact/signals";
import type { Objects, WatchChange, WatchSnapshot } from "../api.gen";

type Kind = keyof Objects;
type ObjectOf<K extends Kind> = NonNullable<Objects[K]>[keyof NonNullable<Objects[K]>];
type UntypedObjects = Record<string, Record<string, unknown>>;

/** "connecting" lasts until the first snapshot. "stale" means that the objects are no longer updated. */
export const connection = signal<"connecting" | "live" | "stale">("connecting");

/** The coordinator's clock in milliseconds. It ticks each second. */
export const now = signal(Date.now());

/** The coordinator's time of the last message, in milliseconds. */
export const lastUpdate = signal(0);

let clockOffset = 0;

interface KindState {
  byId: Signal<ReadonlyMap<string, unknown>>;
  isLoaded: Signal<boolean>;
}

const kinds = new Map<string, KindState>();

function stateOf(kind: string): KindState {
  const state = kinds.get(kind) ?? { byId: signal(new Map()), isLoaded: signal(false) };
  kinds.set(kind, state);
  return state;
}

/** The live objects by kind and id. An unchanged object keeps its identity, and so does an unchanged map. */
export const objects = new Proxy({}, { get: (_, kind: string) => stateOf(kind).byId }) as {
  readonly [K in Kind]-?: ReadonlySignal<ReadonlyMap<string, ObjectOf<K>>>;
};

/** Reports whether the coordinator has listed a kind. Until then, an empty map means "loading". */
export function isLoaded(kind: Kind): boolean {
  return stateOf(kind).isLoaded.value;
}

/** Advances `now`. */
export function tick(): void {
  now.value = Date.now() + clockOffset;
}

function setTime(time: string): void {
  lastUpdate.value = Date.parse(time);
  clockOffset = lastUpdate.peek() - Date.now();
}

/** Replaces all objects. */
export function applySnapshot(snapshot: WatchSnapshot): void {
  const listed = snapshot.objects as UntypedObjects;
  batch(() => {
    for (const kind of new Set([...kinds.keys(), ...Object.keys(listed)])) {
      const state = stateOf(kind);
      const before = state.byId.peek();
      const after = new Map(Object.entries(listed[kind] ?? {}));
      let unchanged = 0;
      for (const [id, object] of after) {
        if (JSON.stringify(before.get(id)) !== JSON.stringify(object)) continue;
        after.set(id, before.get(id));
        unchanged++;
      }
      if (unchanged !== before.size || unchanged !== after.size) state.byId.value = after;
      state.isLoaded.value = kind in listed;
    }
    setTime(snapshot.time);
    tick();
    connection.value = "live";
  });
}

/** Adds, replaces and removes the objects that a change names. */
export function applyChange(change: WatchChange): void {
  const changed = change.objects as UntypedObjects;
  batch(() => {
    for (const kind of new Set([...Object.keys(changed), ...Object.keys(change.removed)])) {
      const state = stateOf(kind);
      const after = new Map([...state.byId.peek(), ...Object.entries(changed[kind] ?? {})]);
      for (const id of change.removed[kind] ?? []) after.delete(id);
      state.byId.value = after;
      state.isLoaded.value = true;
    }
    setTime(change.time);
  });
}

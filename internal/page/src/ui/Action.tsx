// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { signal } from "@preact/signals";
import { type ComponentChildren, createContext } from "preact";
import { useContext, useId, useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Scope } from "../api.gen";
import { Command } from "./Command";
import { Failure } from "./states";
import { visible } from "./text";

/** Tells actions whether they can run. The dashboard's shell provides it. */
export const Permissions = createContext({ isLive: false, scopes: [] as readonly Scope[] });

interface ActionProps {
  scope: Scope;
  /** The text of the button, and of the button that confirms. */
  label: string;
  /** The dialog's question. */
  title: ComponentChildren;
  /** The command that does the same. */
  command: string;
  run: () => Promise<unknown>;
  primary?: boolean;
  danger?: boolean;
  small?: boolean;
  ariaLabel?: string;
  /** The consequences of the action. */
  children?: ComponentChildren;
}

/** The action to confirm. It has the props of the click, so that a live update cannot change what the user confirms. */
const openedAction = signal<ActionProps | undefined>(undefined);

function closeAction() {
  openedAction.value = undefined;
}

/**
 * A button that changes the cluster after a confirmation in ActionDialog. It is disabled while the data is stale.
 * Without the scope it is marked as disabled too, but its dialog still shows the command and how to get the scope.
 */
export function Action(props: ActionProps) {
  const { isLive, scopes } = useContext(Permissions);
  const hasScope = scopes.includes(props.scope);
  return (
    <button
      type="button"
      class={`${props.primary ? "primary" : ""} ${props.small ? "small" : ""}`}
      title={hasScope ? undefined : `This session lacks the scope ${props.scope}.`}
      aria-label={props.ariaLabel && visible(props.ariaLabel)}
      aria-haspopup="dialog"
      aria-disabled={!isLive || !hasScope}
      onClick={() => {
        if (isLive) openedAction.value = props;
      }}
    >
      {props.label}
    </button>
  );
}

/** Shows the dialog of the opened action. It outlives the action's button, which a live update may remove. */
export function ActionDialog() {
  useLayoutEffect(() => closeAction, []);
  const action = openedAction.value;
  return action ? <Confirmation action={action} onClose={closeAction} /> : null;
}

/** Opens a modal dialog on mount. If its opener is gone when it closes, the focus moves to the view. */
function useModal() {
  const dialog = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    dialog.current?.showModal();
    dialog.current?.querySelector<HTMLElement>("footer button")?.focus();
    return () =>
      queueMicrotask(() => {
        if (document.activeElement === document.body) document.querySelector("main")?.focus({ preventScroll: true });
      });
  }, []);
  return dialog;
}

function Confirmation({ action, onClose }: { action: ActionProps; onClose: () => void }) {
  const { isLive, scopes } = useContext(Permissions);
  const dialog = useModal();
  const titleId = useId();
  const [isRunning, setRunning] = useState(false);
  const [error, setError] = useState<unknown>();
  const hasScope = scopes.includes(action.scope);
  const isBlocked = !hasScope || !isLive || isRunning;

  async function confirm() {
    if (isBlocked) return;
    setRunning(true);
    setError(undefined);
    try {
      await action.run();
      dialog.current?.close();
    } catch (failure) {
      setError(failure);
    }
    setRunning(false);
  }

  return (
    <dialog ref={dialog} aria-labelledby={titleId} onClose={onClose}>
      <h2 id={titleId}>{typeof action.title === "string" ? visible(action.title) : action.title}</h2>
      {action.children && <div>{action.children}</div>}
      <div>
        <small>The same in a terminal</small>
        <Command command={action.command} />
      </div>
      {!hasScope && (
        <p class="warn">
          This session lacks the scope <code>{action.scope}</code>. To get it, run <code>distorch open</code> on the
          coordinator's machine.
        </p>
      )}
      {!isLive && <p class="warn">The coordinator is unreachable. You can confirm when it is back.</p>}
      {error !== undefined && <Failure error={error} />}
      <footer>
        <button type="button" onClick={() => dialog.current?.close()}>
          {isRunning ? "Close" : "Cancel"}
        </button>
        <button type="button" class={action.danger ? "danger" : "primary"} aria-disabled={isBlocked} onClick={confirm}>
          {isRunning ? "Working…" : action.label}
        </button>
      </footer>
    </dialog>
  );
}

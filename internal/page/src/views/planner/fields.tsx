// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { ComponentChildren } from "preact";
import { useEffect, useId, useRef, useState } from "preact/hooks";
import { parseNumber } from "./address";

const typingPauseMs = 700;

interface TextFieldProps {
  label: string;
  value: string;
  /** Returns what is wrong with a text, or undefined if it is valid. */
  check: (text: string) => string | undefined;
  onCommit: (text: string) => void;
  inputMode?: "numeric" | "decimal";
}

/** TextField commits valid text on Enter, on leaving the field, and after a pause in typing. */
export function TextField({ label, value, check, onCommit, inputMode }: TextFieldProps) {
  const id = useId();
  const [draft, setDraft] = useState<string>();
  const [problem, setProblem] = useState<string>();
  const hasUncommittedText = useRef(false);
  // The timer must see the newest question, which may have changed since the last key.
  const commit = useRef((_: string) => {});
  commit.current = (text) => {
    hasUncommittedText.current = false;
    setProblem(check(text));
    if (!check(text) && text !== value) onCommit(text);
  };
  useEffect(() => {
    if (draft === undefined) return undefined;
    const timer = setTimeout(() => commit.current(draft), typingPauseMs);
    return () => clearTimeout(timer);
  }, [draft]);
  useEffect(() => {
    // An answer may bring a new default value while the user types.
    if (hasUncommittedText.current) return;
    setDraft(undefined);
    setProblem(undefined);
  }, [value]);

  return (
    <div class="planner-field">
      <label for={id}>{label}</label>
      <input
        id={id}
        type="text"
        inputMode={inputMode}
        autocomplete="off"
        value={draft ?? value}
        aria-invalid={problem !== undefined}
        aria-describedby={problem && `${id}-problem`}
        onInput={(event) => {
          hasUncommittedText.current = true;
          setDraft(event.currentTarget.value);
        }}
        onChange={(event) => commit.current(event.currentTarget.value)}
      />
      {problem && (
        <small id={`${id}-problem`} class="bad" role="alert">
          {problem}
        </small>
      )}
    </div>
  );
}

interface NumberFieldProps {
  label: string;
  value: number | undefined;
  range: readonly [number, number];
  whole?: boolean;
  onCommit: (value: number) => void;
}

/** NumberField accepts a decimal comma as well as a decimal point. */
export function NumberField({ label, value, range, whole, onCommit }: NumberFieldProps) {
  const parse = (text: string) => parseNumber(whole ? text : text.replace(",", "."), range, whole);
  const problem = `Enter a ${whole ? "whole " : ""}number from ${range[0]} to ${range[1]}.`;
  return (
    <TextField
      label={label}
      value={String(value ?? "")}
      inputMode={whole ? "numeric" : "decimal"}
      check={(text) => (parse(text) === undefined ? problem : undefined)}
      onCommit={(text) => onCommit(parse(text) ?? range[0])}
    />
  );
}

interface SelectProps {
  label: string;
  /** Shows the label to screen readers only. */
  bare?: boolean;
  value: string;
  onChange: (value: string) => void;
  children: ComponentChildren;
}

export function Select({ label, bare, value, onChange, children }: SelectProps) {
  const id = useId();
  return (
    <div class="planner-field">
      <label for={id} class={bare ? "sr-only" : undefined}>
        {label}
      </label>
      <select id={id} value={value} onChange={(event) => onChange(event.currentTarget.value)}>
        {children}
      </select>
    </div>
  );
}

export function Options({ choices }: { choices: { id: string; label: string }[] }) {
  return (
    <>
      {choices.map(({ id, label }) => (
        <option key={id} value={id}>
          {label}
        </option>
      ))}
    </>
  );
}

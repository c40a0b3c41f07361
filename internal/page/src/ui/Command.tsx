// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { useEffect, useRef, useState } from "preact/hooks";
import { visible } from "./text";

const FEEDBACK_MS = 2000;

/** Shows a command line with a button that copies it. The label names the command for screen readers. */
export function Command({ command, label = "command" }: { command: string; label?: string }) {
  const code = useRef<HTMLElement>(null);
  const [feedback, setFeedback] = useState("");
  useEffect(() => {
    if (!feedback) return undefined;
    const timer = setTimeout(() => setFeedback(""), FEEDBACK_MS);
    return () => clearTimeout(timer);
  }, [feedback]);

  async function copy() {
    try {
      await navigator.clipboard.writeText(command);
      setFeedback("Copied");
    } catch {
      // Browsers withhold the clipboard from pages on plain HTTP, except on loopback.
      if (code.current) getSelection()?.selectAllChildren(code.current);
      setFeedback("Selected");
    }
  }

  const parts = command.split("\n").map(visible).join("\n").split(/(\S+)/);
  return (
    <div class="command">
      <code ref={code}>{parts.map((part, i) => (i % 2 ? <span key={i}>{part}</span> : part))}</code>
      <button type="button" class="small" onClick={copy}>
        <span aria-live="polite">{feedback || "Copy"}</span>
        <span class="sr-only"> {label}</span>
      </button>
    </div>
  );
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Control and format characters, except the joiners that emoji and Persian words need.
const INVISIBLE = /(?!\u200c|\u200d)[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;

/** Replaces control characters and direction marks by their code points, as in "<U+202E>". */
export function visible(text: string): string {
  return text.replace(INVISIBLE, (c) => `<U+${c.codePointAt(0)?.toString(16).toUpperCase().padStart(4, "0")}>`);
}

/** Shows a name that another machine chose. It cannot reorder the text around it. */
export function Name({ name }: { name: string }) {
  return <bdi dir="ltr">{visible(name)}</bdi>;
}

const QUANTITY = /(\b\d[\d.,]* (?:%|(?:m?s|min|h|[KMG]i?B|[MG]bit\/s)\b))/;

/** Prevents line breaks between numbers and their units. */
function keepUnits(text: string) {
  return text.split(QUANTITY).map((part, i) =>
    i % 2 ? (
      <span key={i} class="nowrap">
        {part}
      </span>
    ) : (
      part
    ),
  );
}

/** Shows a sentence from the coordinator, which may contain names. Text in backticks is set as code. */
export function Sentence({ text }: { text: string }) {
  const parts = visible(text.replaceAll("\n", " ")).split(/`([^`]+)`/);
  return <bdi dir="ltr">{parts.map((part, i) => (i % 2 ? <code key={i}>{part}</code> : keepUnits(part)))}</bdi>;
}

/** Returns the message of a thrown value. */
export function errorMessage(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}

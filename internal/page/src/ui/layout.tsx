// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import { Sentence, visible } from "./text";

/** The logo and the product's name. */
export function Brand() {
  return (
    <span class="brand">
      <svg viewBox="0 0 20 20" aria-hidden="true">
        <rect x="1" y="2" width="11" height="4" rx="2" />
        <rect x="4.5" y="8" width="11" height="4" rx="2" opacity=".7" />
        <rect x="8" y="14" width="11" height="4" rx="2" opacity=".4" />
      </svg>
      distorch
    </span>
  );
}

interface PageHeadProps {
  title: ComponentChildren;
  /** The view's answer in one sentence. */
  answer?: ComponentChildren;
  /** A Status beside the title. */
  status?: ComponentChildren;
  actions?: ComponentChildren;
}

/** Begins a view. It also sets the document's title. */
export function PageHead({ title, answer, status, actions }: PageHeadProps) {
  const heading = useRef<HTMLHeadingElement>(null);
  useLayoutEffect(() => {
    const text = `${heading.current?.textContent} · distorch`;
    if (document.title !== text) document.title = text;
  });
  return (
    <div class="page-head">
      <div>
        <div class="page-title">
          <h1 ref={heading}>{typeof title === "string" ? visible(title) : title}</h1>
          {status}
        </div>
        {answer && <p class="page-answer">{typeof answer === "string" ? <Sentence text={answer} /> : answer}</p>}
      </div>
      {actions && <div class="row-wrap">{actions}</div>}
    </div>
  );
}

interface CardProps {
  title?: ComponentChildren;
  /** A legend, a note or a control opposite the title. */
  aside?: ComponentChildren;
  class?: string;
  children?: ComponentChildren;
}

/** A section of a view. */
export function Card({ title, aside, class: extra = "", children }: CardProps) {
  return (
    <section class={`card ${extra}`}>
      {(title || aside) && (
        <header>
          {title && <h2>{title}</h2>}
          {aside && <div class="card-aside">{aside}</div>}
        </header>
      )}
      {children}
    </section>
  );
}

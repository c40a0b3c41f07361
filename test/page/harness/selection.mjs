// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Selects the cases of a run. CI runs the short one.

import { basename } from "node:path";
import { describe, test } from "node:test";

export const isFullRun = process.env.PAGE_TESTS === "all";

const leftOut = { tests: 0, suites: 0 };
const count = (kind) => () => {
  leftOut[kind]++;
};

process.on("exit", () => {
  if (leftOut.tests + leftOut.suites > 0) {
    const file = basename(process.argv[1]);
    console.log(
      `${file}: slow cases left out: ${leftOut.tests}; slow suites: ${leftOut.suites}. PAGE_TESTS=all runs them.`,
    );
  }
});

/** Registers a test in the full run only. The short run counts it, and does not report it as skipped. */
export const slowTest = isFullRun ? test : count("tests");

/** Registers a suite in the full run only. */
export const slowSuite = isFullRun ? describe : count("suites");

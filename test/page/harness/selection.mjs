// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Selects the cases of a run. CI runs the short one.

import { describe, test } from "node:test";

export const isFullRun = process.env.PAGE_TESTS === "all";

const ignore = () => {};

/** Registers a test in the full run only. The short run does not report it as skipped. */
export const slowTest = isFullRun ? test : ignore;

/** Registers a suite in the full run only. */
export const slowSuite = isFullRun ? describe : ignore;

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import assert from "node:assert/strict";
import { test } from "node:test";
import * as format from "../../internal/page/src/format.ts";

const formatters = { ...format };
const cases = {
  saving: { "28 %": [0.28], "99 %": [0.998] },
  gib: { "0 GiB": [0], "1 KiB": [3], "12 MiB": [12 * 2 ** 20], "18.2 GiB": [18.2 * 2 ** 30], "–": [Number.NaN] },
  seconds: { "2.5 ms": [0.0025], "350 ms": [0.35], "1 s": [0.9999], "4.25 s": [4.251], "1 min 40 s": [99.99] },
  duration: { "45 s": [45], "1 min": [59.7], "-3 min 20 s": [-200], "1 h": [3599.9], "2 d 4 h": [52 * 3600] },
  rate: { "680 Mbit/s": [85e6], "1 Gbit/s": [124.99e6], "9.4 Gbit/s": [1.175e9] },
  percent: { "76 %": [0.764], "–": [Number.POSITIVE_INFINITY] },
  clock: { "14:32": ["2030-03-03T14:32", "2030-03-03T23:00"], "3 Mar 14:32": ["2030-03-03T14:32", "2030-03-04T01:00"] },
  ago: { "just now": [5000, 0], "12 s ago": [0, 12_000], "40 min ago": [0, 2_430_000], "–": ["damaged", 0] },
};

for (const [name, examples] of Object.entries(cases)) {
  test(name, () => {
    for (const [want, args] of Object.entries(examples)) {
      assert.equal(formatters[name](...args).replaceAll("\u00a0", " "), want);
    }
  });
}

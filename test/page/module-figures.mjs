// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Measures the hardware guide's module for `go run ./bench page`, and prints the measurements as JSON.
//
//   node test/page/module-figures.mjs ROUNDS

import { measurePlanner } from "./harness/module.mjs";

console.log(JSON.stringify(await measurePlanner(Number(process.argv[2]))));
process.exit(); // the module's Go runtime would keep the process alive

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package planview formats plans and stage statistics as tables and JSON. The plan, deploy, run
// and quickstart commands import it.
package planview

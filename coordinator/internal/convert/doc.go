// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package convert converts between the protobuf records of the store and the types of package
// reconcile: nodes, models, specs and plans.
//
// The coordinator and its subsystems import it. It does no I/O.
package convert

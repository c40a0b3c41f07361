// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package planner answers how a model would be placed on a cluster, how long an image would take, and whether more
// machines help. [Answer] takes a [Question] and returns a [Report].
//
// A question names a [Source], which turns a request into placement problems. [Offline] is the source for a cluster
// file. The coordinator's reconciler is the source for a live cluster, and places deployments with [Place] and
// [Fastest] from this package.
//
// The command line, the coordinator and the generators of the tables in docs/ import it. It is pure: it must not import
// os, net, context, a logger or a clock, and it knows no flags or exit codes.
package planner

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package clusterstate holds the newest state of the cluster and answers simple questions about its
// records, such as a node's name or the nodes of a plan.
//
// The coordinator and its subsystems import it. It never writes to the store.
package clusterstate

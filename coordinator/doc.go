// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package coordinator is the control plane. It follows the cluster's records, takes part in the
// leader election, places deployments while it leads, and serves the operator's API.
//
// The commands import it. It must not import the agent, and reaches etcd only through store.
// Package reconcile, which is pure, makes the decisions. The subsystems, such as failure detection,
// quarantine, the model cache and rebalancing, are in the packages under internal.
//
// Every coordinator answers every call. Only the leader writes plans. Such a write is fenced: it
// succeeds only while the leadership lasts and the spec and plan are those that the decision was
// based on. All durable state is in the store, so any coordinator can take over (failover).
package coordinator

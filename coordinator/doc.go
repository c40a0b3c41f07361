// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package coordinator is the control plane. It follows the cluster's records, takes part in the
// leader election, places deployments while it leads, and serves the operator's API.
//
// The commands import it. It must not import the agent, and reaches etcd only through store.
// Package reconcile, which is pure, makes the decisions. Failure detection, quarantine, the model
// cache and rebalancing are in the packages under internal.
//
// Coordinator passes each call on to a subsystem: the gRPC methods in control.go, and the calls from
// within the process in api.go. A subsystem is a type with its own state, which holds only the
// dependencies that it uses. wiring.go connects them.
//
// Every coordinator answers every call. Only the leader writes plans. Such a write is fenced: it
// succeeds only while the leadership lasts and the spec and plan are those that the decision was
// based on. All durable state is in the store, so any coordinator can take over (failover).
package coordinator

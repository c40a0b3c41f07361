// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package reconcile is the leader's reconciler. Step takes a snapshot of the cluster's records and
// returns the writes that bring the plans in line with the deployments' specs and the available
// nodes. That includes failover after a node is lost, and eviction from the model cache.
//
// The coordinator imports it and converts records to and from its structs. It is pure: it imports
// only the planner, placement and model, and has no wire format, store, clock, network or logger.
// The same snapshot gives the same effects, whatever the order of its records. Once the effects are
// applied, Step returns none, except that a corrected graph takes a second step to reach the
// model's deployments, and that on-demand replicas are added in a step without other effects.
//
// Step keeps a running plan until one of its nodes leaves, restarts or fails, its model's graph is
// corrected, or its spec changes. Faster proposes moves to better plans. A deployment that fits
// nowhere has a plan without stages that gives the reason, and is placed as soon as the nodes allow
// it.
//
// # Design decisions
//
// An on-demand replica joins its plan within the epoch. A new epoch would interrupt every stage. An
// agent compares only its own stages, and an endpoint follows the plan's amendment counter. All
// other decisions count a replica's memory as free, and the replica is removed before they are
// written.
//
// Adding a client's LoRA keeps the deployment's id. That lets agents hand loaded blocks over to the
// next plan.
//
// A leader leaves the graph of an unknown architecture alone, and writes each corrected graph only
// once, so leaders of two builds cannot loop.
package reconcile

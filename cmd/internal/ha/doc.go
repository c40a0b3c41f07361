// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package ha provides high availability with several coordinators. It tracks coordinator membership
// and the quorum of the embedded etcd, detects a failed leader so that leader election need not wait
// for its lease (failover), relays forwards to the coordinator that drives a deployment's stages,
// and publishes the coordinators' addresses to the nodes.
//
// The commands, assemble and kubernetes import it. The election itself is in package store, and the
// RPCs that admit and remove a coordinator are in package coordinator.
package ha

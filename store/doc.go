// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package store keeps the cluster's state in etcd, and can embed the etcd server. It provides typed keys with
// protobuf values and the operations of the control plane: compare-and-swap writes, leased keys, leader
// election with fencing tokens, gap-free watches and join tokens. With several coordinators, writes need a
// quorum of their embedded servers.
//
// It is the only importer of etcd. The coordinator, the agent and the commands import it. It imports
// transport/identity to authorise peers and to store join tokens.
//
// Records are ordered by their etcd revision, never by a clock. The embedded server authorises every request by
// the client's certificate, so an agent can write only its own keys.
package store

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package weights downloads a checkpoint from other nodes, peer to peer, and keeps it in a bounded
// file cache. A Giver serves a node's files. A Copy presents remote files as a local checkpoint.
// It fetches pieces on demand or prefetches them, from several nodes in parallel, and checks each
// against the digest in the cluster's records. A Shelf is the file cache, with least-recently-used
// eviction.
//
// The agent imports this package. It must not import the store, the stage runtime, placement or
// the coordinator.
//
// A Copy owns its calls and goroutines until its last file is closed. A Giver's memory regions
// live as long as the call that requested them. The scheduler that assigns pieces to nodes is
// pure.
package weights

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package gossip tracks which processes are alive with the SWIM protocol, as a second failure detector beside
// heartbeats and leases. It runs over the cluster's mutually authenticated streams, so members have verified
// identities and no UDP port is opened. It is the only importer of hashicorp/memberlist.
//
// The agent, the coordinator and the commands import it. It must not import stores, the transport or engines:
// Config provides the listener and the dial function.
//
// SWIM does not heal a network partition by itself. Run therefore rejoins the seeds, which the caller reads
// from the store, whenever one of them is missing. A join exchanges state with at most three seeds, whatever
// the cluster's size.
package gossip

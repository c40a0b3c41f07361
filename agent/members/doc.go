// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package members is the process group of a stage that spans several devices or nodes. It connects
// the members, coordinates their runs and forwards, and carries their all-gather and all-to-all
// traffic. Each member computes a shard: agent/group for sequence parallelism, or agent/ranks for
// multi-node tensor parallelism.
//
// Member 0 is the leader and represents the stage to the endpoint and to other stages. It keeps
// one stream to each follower. With sequence parallelism it partitions the tokens by the members'
// measured speeds. If a follower fails, the others repeat the step at once, because they hold all
// weights, and the follower is quarantined with exponential backoff. With tensor parallelism every
// member is required, so the forward fails and names the node.
//
// The agent imports this package. It must not import the store, placement or the coordinator. A
// Server owns the receive buffers, and a Group owns the sessions with its followers. A group runs
// one forward at a time.
package members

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
// weights, and the follower is quarantined with exponential backoff. With tensor parallelism or
// ExchangeShards every member is required, so the forward fails and names the node.
//
// The agent imports this package. It must not import the store, placement or the coordinator. A
// Server owns the receive buffers, and a Group owns the sessions with its followers. A group runs
// one forward at a time.
//
// # Token shares
//
// Shares follow each member's measured compute time. Time spent waiting for the link counts too, so
// a member behind a slow link does not get more tokens. The leader repartitions once the imbalance
// has cost 3 % of a forward, in one forward or accumulated over several. If the numerics class
// depends on the shares (/tokens2), the plan's shares never change.
//
// Each member computes the head and the tail for its own tokens. If the leader takes all text
// tokens, the followers do not load the weights that only the text uses.
//
// # Batch invariance
//
// A device that does not guarantee batch invariance is tested when it loads, and for each new size
// of request. The member computes the model's matrix products on synthetic data, once for all
// tokens and once for each share. If the results differ at load time, the member does not load, and
// the next plan avoids it for this model. The same happens if it lacks memory for the test, until
// stages on it are freed.
//
// On PyTorch, new shares are tested before they are used. The leader tries them, in steps of a
// sixteenth of an equal share, when they would have saved 3 % in six forwards in a row and four
// times the cost of a test in total. If the test fails or lacks memory, the old shares stay and the
// wait before the next test doubles.
//
// # Overlap of transfers and compute
//
// The leader sends each follower its inputs and rows on their Meet stream. Members write keys and
// values directly into each other's regions, the most urgent part first. The small parts of an exchange
// share one transfer, which the forward's goroutine sends itself. Members on one machine copy in
// memory, except that GPUs of one process upload from each other's regions. After an aborted attempt
// all regions get new keys, so late writes are rejected.
//
// If members wait for the link, the leader tries two measures, and keeps them if forwards get
// faster. Members finish each block in four chunks, and send the next block's keys and values after
// each. They also compute the first block's keys and values for each other's tokens, because no
// earlier work could hide that transfer. On PyTorch, these measures and the shared tail must pass
// the test of batch invariance. Chunks are not used with offloaded weights or 8-bit attention.
//
// # Model pairs
//
// The two models of a pair have a group each. If they do not fit on a device together, each member swaps its
// weights and workspace when a run begins, as a stage on one device does. A member holds its device until its
// part of a forward ends, and waits for the others meanwhile. Two groups on the same devices must therefore have
// the same leader, whose device then orders their forwards. The planner ensures that.
//
// # Coded state
//
// If the graph encodes its state, shares consist of whole tiles. Each available member gets at least
// one while tiles last. The balancer allows for the K and V projections, which every member repeats.
// Members compute the whole head, and share every tail. They finish each block in up to eight chunks
// from the first forward, also with offloaded weights and 8-bit attention. On PyTorch, the leader
// halves the number of chunks until they pass the test of batch invariance.
//
// # Lost and slow members
//
// A member is lost when its stream ends, when it is unresponsive for 2 s, or when another member
// cannot reach it. The coordinator looks for a faster plan while it is away. If the member that
// reported a failure turns out to be lost itself, the reported member rejoins at once.
//
// The leader waits for a slow member or link only as long as it would take to compute all tokens
// itself. It then computes the forward alone, or drops just the members that have been unresponsive
// for a second. It also continues alone after five forwards in a row that took 5 % and 0.1 s longer
// than it would need alone, if that leaves the output identical. If it waits and the gain is
// doubtful, it computes one forward alone to measure that time. It retries the others after 30 s,
// with exponential backoff up to 10 minutes. Every eight good forwards halve that delay again.
//
// # Tensor parallelism across nodes
//
// A rank writes its columns into a RAM window on every other rank. A window holds two all-gathers,
// because a rank may be one ahead. Unlike ranks on one node, these ranks recompute step-invariant
// values. If one rank fails twice in a row to write to another, later plans keep the two apart.
package members

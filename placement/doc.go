// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package placement is the solver: it decides which node runs which blocks of a model, and forecasts the step
// time. It chooses among pipeline parallelism, sequence parallelism, tensor parallelism, replicas and
// offloading.
//
// [Place] takes plain data: a block table for a workload, nodes with their devices, memory, rates and links, an
// objective, and constraints. It returns a [Plan]: the stages, where their weights are stored, the forecast
// with its range, the reason why each unused node is unused, the effect of losing a node, and an optimality
// certificate.
//
// The coordinator and the command line import it. It is pure: it must not import os, net, context, sync, a
// logger or a clock, and it uses no randomness. The same input gives the same bytes, whatever the order of the
// nodes.
//
// # Cost model
//
// docs/reference/cost-model.md has the details. A stage costs the time to compute its blocks, to dequantise their
// weights, and to stream the offloaded weights that computing does not hide. The first stage adds the head and
// the last adds the tail. A link between nodes p and q costs max(a_p, a_q), where a node's hop time a is
// boundary bytes / link rate + latency. The endpoint's hops count towards the first and last node.
//
// One request takes the total time S. The bottleneck X is the time of the busiest stage or link. Two forwards
// in flight take S + X, and a queue delivers one result every X.
//
// # Algorithm
//
//   - The Pareto-optimal configurations of every node are tabulated for every part of the model (engine.go,
//     nodeconfig.go, options.go). Equal nodes share a table (class.go).
//   - Nodes are visited from the fastest link to the slowest. A node pays its hop time once for every neighbour
//     visited before it, so a small automaton captures all that later nodes depend on (automaton.go has the
//     proof).
//   - A dynamic program runs over (blocks of run 1, blocks of run 2, automaton state). A Lagrangian relaxation
//     prunes it (search.go, relax.go).
//   - Branch and bound repeats it for limits on the bottleneck (bottleneck.go).
//   - Sequence-parallel groups enter as single hosts (seqparallel.go, seqgroups.go, hybrid.go), and so do
//     tensor-parallel groups (tensorparallel.go, island.go).
//   - Replicas and guidance branches partition the nodes (multipipeline.go). RAM lent by other nodes is
//     assigned last (donors.go, remotequota.go).
//
// # Exactness
//
// For one or two runs of identical blocks with equal boundary sizes on a star network, the plan is optimal for
// the cost model. The tests compare it with brute force. In other cases the plan is the best one found, and the
// certificate has a lower bound. These cases are measured node pairs and racks (links.go, localsearch.go), more
// than 64 heterogeneous hosts (bucket.go), and three or more runs (fold.go).
package placement

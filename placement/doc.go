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
// docs/design/placement.md has the basics. A stage costs the time to compute its blocks, to dequantise their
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
// than 64 heterogeneous hosts (bucket.go), and three or more runs (fold.go). A [Budget] bounds the work of the
// heuristics for these cases.
//
// # Symbols
//
// This section and those below it complete docs/design/placement.md. The tests compare the solver with an
// independent implementation of both texts. Units are seconds, bytes and FLOPs. a/b is a real division, and
// ceil(a/b) rounds up to whole bytes. Capitalised names are fields of this package's types. A stage holds x blocks
// of run 1 and y blocks of run 2.
//
// The head, the tail and a block of each run have these costs: Weights (as stored), Staging, DequantiseBytes, Linear,
// Attention, Elementwise, Scratch, Collective, Query, KeyValue and MinorWeights.
//
// A stage boundary after a block of run r carries Run.Boundary + Vec bytes. The endpoint sends Input to the first
// stage and receives Output from the last.
//
// # Compute time
//
// A device's rates are a curve over the number of tokens. Between two measured sizes t1 < t < t2, a rate is r1 *
// (r2/r1)^(ln(t/t1)/ln(t2/t1)). Outside the measured range, the nearest size applies. A model with Tokens 0 uses
// the largest size, and a rate with Tokens 0 applies to every size.
//
//	read      = Staging if it is over 0, else Weights
//	compute   = max(Linear/rate.Linear, read/Memory) + Attention/rate.Attention + Elementwise/Memory
//	expansion = DequantiseBytes/DequantiseRate       (0 where nothing is expanded)
//
// A device with MultipliesQuantised multiplies quantised weights as they are stored. It reads and stages Weights, and expands
// nothing. A stage's compute and expansion times are the sums over its parts.
//
// A device's rates depend on its kernels. rate.Linear is the harmonic mean over the layers, weighted by FLOPs, and
// DequantiseRate is that over the stored formats, weighted by elements. With fused norms, Memory is their rate
// divided by 1.5.
//
// A part of a recorded graph takes max(compute, Issue) on a GPU, and compute + Issue on a CPU. A step takes at
// least MinStep for each of its forwards.
//
// # Memory
//
// A device offers available = Allocatable - max(Reserve, Constraints.Reserve). Consider a stage on g devices, where
// g is 1 without tensor parallelism. Let k1 and k2 of its blocks be offloaded (streamed) through a ring of R
// staging buffers. Each device then needs:
//
//	weights = (x-k1)*ceil(W1/g) + (y-k2)*ceil(W2/g) + head + tail        (those resident)
//	ring    = R * max(ceil(W/g) of the runs with streamed blocks)        (0 when k1+k2 = 0)
//	staging = slots * max(ceil(Staging/g) of its blocks' runs, Staging of head and tail it has)
//	scratch = in_flight * max(Scratch of its parts)
//
// The sum must not exceed available. The head and the tail are always resident.
//
// # Tiers
//
// A single device has the following tiers, ordered by rate. At equal rates, donor GPUs come first in the order of
// their ids, then RAM, then disk. A tier with rate 0 is not used, and HostBus 0 means no limit.
//
//   - Donor: another GPU of the node that has a Peer rate, with its available memory, at min(Peer of both). A CPU
//     has no such tier.
//   - RAM: the node's RAM, at min(HostToDevice, HostBus). Its last PageableRAM bytes have at most the rate
//     PageableToDevice. A CPU has no such tier.
//   - Disk: unlimited, at the node's Disk, and for a GPU at min(Disk, HostToDevice).
//
// A tensor-parallel group of g devices, or a pipeline of g devices inside a node, has no donor GPUs. Each of its
// devices gets 1/g of the RAM (rounded down to whole bytes), of HostBus and of Disk. In a multi-node group, g
// counts the devices of one node.
//
// A remote donor offers up to Lend of its RAM to all its users together, and needs neither the model file nor a
// device. Its rate is min(NIC of the donor / users, own NIC), and for a GPU at most HostToDevice. Copies from
// several donors are sequential. Each of g devices of a borrowing node gets 1/g of the bytes and of the rate.
//
// # Hops
//
// Let a(node, size) = size/NIC + latency. A hop between two nodes takes the larger of their two values of a, for
// the size of the boundary. The endpoint's hops take a(first node, Input) and a(last node, Output). For a node with
// HasClient, these hops have no latency and a rate of at least 1 GB/s. Those of the other nodes then have the lower
// rate and the higher latency of their own link and that node's.
//
// # Batches and ties
//
// For a batch of B, every number M of micro-batches that divides B and has a cost table is tried. Micro-batches of
// one use the model's own table. Among plans that are equal within 1e-12, the one with fewer stages wins. Remaining
// ties are broken by the order of the nodes' links and ids.
//
// # Stage time
//
// All blocks resident. This applies whenever it fits. slots is 0 if no part has Staging, and otherwise 1. It is 2
// if the device overlaps expansion with compute, expansion is above 0, and two slots are allowed and fit. The
// stage takes max(compute, expansion) with two slots, and compute + expansion otherwise.
//
// Some blocks offloaded. This applies otherwise, unless fit is strict or offloading is not allowed there. slots is
// 1 if a part has Staging. For each of R = 2 and R = 1:
//
//  1. Among all (k1, k2) with k1+k2 > 0 that fit, choose the one that streams the fewest bytes. Ties go to the
//     smaller k1, then the smaller k2, and so on.
//  2. Fill the device's tiers with the streamed bytes, fastest tier first, each up to its capacity. A block may
//     span two tiers here. If the tiers are too small, the stage does not fit.
//  3. stream is the sum of bytes/rate over the tiers, because copies are sequential.
//
// The stage takes max(compute + expansion, stream) with R = 2, and compute + expansion + stream with R = 1. The
// faster is chosen, and R = 2 on a tie.
//
// Whole blocks. The search counts bytes, but a runnable plan needs whole blocks. Each tier, fastest first, takes
// as many whole blocks as it holds, from run 1 before run 2. A partial block goes to the next tier, and a remote
// donor may give up to all that it offers. If the tiers hold the bytes but not the whole blocks, the deployment is
// placed again with less RAM.
//
// Offloaded blocks are spread evenly among the resident blocks of their run, and the tiers evenly among the
// offloaded blocks. In every prefix of the run, the number of offloaded blocks is within one of the exact
// proportion. Computing the resident blocks then hides the copies.
//
// # Node configurations
//
// A node runs one contiguous part of a pipeline, in one of three ways:
//
//  1. On one device. Among identical GPUs, the one with the first id is used. The CPU is used if the node has no
//     GPU with a rate for the compute dtype.
//  2. On a tensor-parallel group of its GPUs.
//  3. As a pipeline over g of its GPUs, all of which have a Peer rate. Each GPU is a non-empty stage, with any
//     split points. With up to three GPUs, every ordered choice of two or three is tried. With more, GPUs that
//     differ only in memory count as identical, with the smallest memory. The choices are then 2, 4, 8, ... or all
//     of the identical GPUs, or all GPUs of one kind followed by all of another.
//
// A hop inside a node takes boundary/min(Peer of both) + PeerLatency.
//
// # Cost of tensor parallelism
//
// A group consists of g devices of one node or one island that are identical except for their memory. A block's
// compute and expansion times are divided by g, and each block adds this time to compute:
//
//	collective = 2*(g-1)/g * Collective/rate + 2*(g-1)*latency
//
// On one node, the rate and latency are Peer and PeerLatency. On an island, they are the fabric's. The rate is
// also limited by Peer if a node contributes several devices.
//
// The head and the tail run whole on every device. g must divide Heads, and is 2, 4, 8, ... or the number of
// identical devices. Every device needs a Peer rate. A group takes the devices with the most available memory, and
// counts each with the smallest memory among them.
//
// An island may be used as a whole instead of its nodes, as one group of all its identical GPUs, if at least two
// nodes have such GPUs. Each node streams to its own devices, and the slowest node counts. Only collectives use
// the fabric. A pipeline hop between two nodes of an island uses their NICs or a measured link. Hops to and from
// the whole island use the slowest link of its nodes.
//
// A live cluster differs in these ways:
//
//   - Agents use all-gather instead of all-reduce, so their Collective is half of the bytes gathered in a block.
//   - A group may have different devices of one numerics class: the fastest 2, 4, 8, ... or all of them. Weights
//     are divided in proportion to speed, or equally if the fastest device is at most 1.1 times as fast as the
//     slowest.
//   - Weights that do not fit are streamed from the node's RAM, each device's part separately.
//   - On an island, CPUs count too, and a group has at most 16 devices and at most Heads. The devices with the
//     most memory are tried as well as the fastest ones.
//   - An island's rate is its worst link divided by the number of ranks on one node. Two copies at HostToDevice
//     are added to each byte's time, and the latency counts four times.
//
// # Cost of sequence parallelism
//
// If split is auto or tokens, 2 to 4 eligible nodes can run a stage together as its members, instead of using
// their own configurations. Each member computes its share of the tokens in every block, and needs K and V from
// all others. All blocks of the model must have KeyValue above 0.
//
// Each of the n members contributes one device, and the devices are either all GPUs or all CPUs. A node
// contributes the device on which the mean block has the smallest compute, with rates taken at Tokens/n. The mean
// block has the mean of every cost over all blocks.
//
//   - c: compute of the whole block, at those rates
//
//   - a: the attention part of c, Attention/rate.Attention
//
//   - m: read/Memory
//
//   - r: The rate of the node's NIC, but at most the sum of those of the group's other machines. With measured
//     links or racks, the slowest of that and of the links to and from the other members.
//
//   - wait: the largest latency of the members' NICs
//
//   - s: the member's share of the tokens
//
//   - h: its share of the heads, in the heads exchange
//
//   - k: the number of chunks in which it finishes a block
//
// A member's times are:
//
//	rows:  own = s*c              in = (1-s)*KeyValue                    out = (n-1)*s*KeyValue
//	heads: own = h*a + s*(c-a)    in = (1-s)*h*(Query+KeyValue) + s*(1-h)*Query
//	out = s*(1-h)*(Query+KeyValue) + (1-s)*h*Query
//	open = 0.8*s*(c-a)/k + own attention/4           (s*a or h*a)
//	back = s*(c-a) + h*a/4 + max(s*(1-h), (1-s)*h)*Query/r + wait        (0 for rows)
//	time = max(own, m, open + in/r + wait, open + out/r + wait, back)
//
// open is the compute time that cannot overlap with the exchange. Agents send K and V in four groups of heads.
// They also finish a block in k chunks of rows, and each chunk sends the next block's K and V at once. k is 4 on
// CPUs, where chunking does not change the output, and 1 on GPUs, which use chunks only if they pass a test at run
// time. CPUs that stream weights really use one chunk, so they are slower than forecast on a slow link. The
// model's first block has k = 1 because no block precedes it. On CPUs it costs at most s*c + (1-s)*(c-a)/6, the
// time with redundant K and V, but no less than a later block. Every block is priced with the mean over the first
// block and all others.
//
// The exchange also has a cost that no link removes. On CPUs, own grows by 0.5 ms. On GPUs, time is
// at least open + 0.5 ms, plus (in+out)/HostToDevice if the group spans machines.
//
// back covers the return of attention results in the heads exchange. They are needed at once, so only the
// attention of the other head groups hides their transfer.
//
// Heads. In the rows exchange (all-gather), each member attends for its own tokens. In the heads exchange
// (all-to-all), each member attends for all tokens, in its own heads. This needs at least n heads, and K and V as
// wide as Q. The member with the smallest c gets the number of heads that is fastest over all blocks, from none to
// all, and the fewest on a tie. Each remaining head goes to the other member that would finish its heads soonest,
// judged by a. Ties go to the leader, then by id.
//
// Shares. The shares minimise the slowest member's time for the mean block. If that leaves a range, each member
// gets its minimum plus the same fraction of the distance to its maximum. Every member should have at least a
// tenth of the tokens, so head assignments and exchanges that achieve this are preferred. A block takes the time
// of its slowest member.
//
// Exchange. rows is chosen if no member waits in the mean block, that is, if own is every member's time. Otherwise
// the exchange with the shorter time over all blocks is chosen, and rows on a tie. The bandwidth that a plan needs
// is the smallest r at which neither open nor back delays the member with the tightest link, at these shares.
// Waiting that no bandwidth would remove is not counted.
//
// Leader. The leader computes the head and the tail, and the stage's hops use its node. It is the member for which
// the head, the tail and the endpoint's hops take the least time, or the first by id on a tie.
//
// The stage takes as long as its slowest member. Each member is priced as a single device on its node, with the
// block times above and the leader's head and tail times. Its blocks have additional Scratch: 2*KeyValue for rows,
// and 2*(KeyValue + 2*Query) for heads.
//
// # Sharded groups
//
// If the best plan shares no tokens, or none fits, and the model has a [ShardCost], the whole model is also tried on
// sharded groups. They consist of 2 to 4 of the eight devices with the most memory, of which at least one cannot hold
// the buffers for all tokens. They have the times of the heads exchange with k = 1. Each head goes to the member that
// finishes it first and has memory for it, and s = h. A member's Scratch is then, for one forward in flight:
//
//	Fixed + s*Tokens + s*(2-s)*Window
//
// The members in one machine share their offloaded weights. Each one's RAM tier is therefore the machine's RAM, less the
// last term of all of them. These shares are a heuristic, which the certificate ignores.
//
// # Text weights
//
// MinorTokenFraction is the fraction of tokens that belongs to streams other than the image, such as the text. If the leader's
// share is at least that large, it takes all of these tokens. The other members then omit the weights that only
// those tokens use, so their blocks have Weights - MinorWeights. Times do not change.
//
// # K and V in 8 bits
//
// With kv: int8, a multi-node group whose nodes all support it sends K and V in 8 bits. KeyValue then counts 0.51
// times in in and out, or 0.26 times in f32.
//
// Quantising takes KeyValue/1e10 seconds on GPUs and KeyValue/3e9 on CPUs. A quarter of that is added to open,
// because the four head groups are pipelined. On CPUs all of it is also added to own, and the exchange buffers are
// 5/8 larger.
//
// # Coded state
//
// The groups of a model with a [CodedState] all-gather Coded.Codes instead of K and V. Such a model has no
// tensor-parallel groups. With p the time of Coded.Linear and Coded.Elementwise, and k = min(MaxChunks, s*Tiles):
//
//	own   = s*(c-p)                    on GPUs, s grows by 3/16 of a tile for each chunk after the first
//	busy  = max(own + p, k*m, k*0.5 ms)           on CPUs, own + p grows by 0.5 ms
//	late  = own - s*p/2
//	delay = max(late/k + out/r, late + out/r/k) + s*p/k + wait + 0.5 ms
//	time  = max(every busy, every in/r and out/r, the mean of the two largest delays)
//
// The first block takes the largest busy. The shares minimise the largest of s*(c-p) + p, in/r and out/r. They are
// rounded down to tiles, and each remaining tile goes to the member that is fastest with it.
//
// A stage without the head adds (n-1)*(Boundary+Vec)/r, and one without the tail (1-s)*Coded.State/r, with the leader's
// s and r and the largest run's sizes. A stage with the head adds (n-1)*Input/r, and one with the tail (1-s)*Output/r.
//
// # Several GPUs in one node
//
// Each GPU of a node may be a member or a pipeline by itself. The search therefore runs a second time with all
// such nodes split up, and the faster plan wins. Each of a node's g compute devices then counts as a node with the
// node's NIC, with 1/g of its RAM, HostBus, Disk and Load, and without donor GPUs. Hops between them count as hops
// between nodes, and MaxNodes counts each of them.
//
// If all members are in one node, their rows pass through RAM. r is then min(HostToDevice, HostBus/g), or Peer if
// HostToDevice is 0, and wait is PeerLatency. In a multi-node group, r is at most NIC/k for a node that
// contributes k devices. It is NIC/g if the plan has several pipelines, because they use the NIC at the same time.
//
// Nodes are not split with pins, with a manual allocation, in islands, or if neither groups nor several pipelines
// are allowed. At most 1024 devices become nodes, or 128 for a queue. The other nodes stay whole.
//
// # Members with remote donors
//
// A GPU member may offload to remote donors. In a plan with a group,
// only members use remote donors. A node that cannot hold one block by itself cannot be a member.
//
// A donor gives at most Lend. It also gives at most the larger of Lend and its RAM, minus the bytes that its own
// stages stream from that RAM. Its users are the members of all stages that read from it. A member's own NIC is
// NIC/k if its node contributes k devices.
//
// Offloaded blocks share the links with the exchange. Take in and out of the mean block, which are 0 for a group
// within one node. In a stage of b blocks with a ring of 2, a member that borrows memory takes at least:
//
//	(b*in + borrowed) / own NIC
//	(b*out of the donor + users * borrowed from it) / NIC of the donor      for each donor that is a member of the same group
//
// Donors are assigned member by member. Each member takes its missing bytes from the donors whose NIC would be
// fastest with one more user. A donor in the member's own group counts as having one extra user. If demand exceeds
// supply, members without a disk are served first, and the others get equal fractions of their demand.
//
// # Numerics
//
// A device's class is Class/dtype. A tensor-parallel group of g devices has the class Class/dtype/tpg, because it
// adds partial sums in another order. With numerics: one, all stages have the same class.
//
// A sequence-parallel group has its members' class if that is the native engine's, or if all members are
// batch-invariant. Otherwise its class is CLASS/tokensN, or CLASS+CLASS/tokensN for different devices. Such a
// group is allowed only with numerics: any or tokens. A sharded group of batch-invariant devices has the class
// CLASS/shardsN unless its engine is the native one. It is not allowed with numerics: one.
package placement

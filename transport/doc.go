// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package transport moves bulk data directly between the buffers of two processes, with an API modelled on
// RDMA. A process registers a memory region and hands out a remote key. A peer with the key performs a
// one-sided WRITE to a range of the region. The WRITE carries an immediate value, which appears on the target's
// completion queue once every byte has been placed and checked. A peer can also READ a region that was
// registered with Readable, without involving its owner.
//
// One state machine (link.go) sends, resumes and completes all transfers to or from a target. Below it, the
// fastest carrier that both ends support moves the frames:
//
//   - Shared memory between processes on one host. A payload in [Memory] is copied once (shmtransfer.go), and
//     any other twice (shmbuffer.go).
//   - Rails (rail.go): several parallel connections, so that every core can encrypt and decrypt.
//   - Rails whose payloads travel by RDMA through bounce buffers (fabric.go), in builds with the tag ucx.
//   - gRPC (grpcstream.go): raw messages of the service distorch.v1.Bulk on a dedicated connection. It works
//     through proxies. A write is copied only on the receiver, and a read once on each side.
//
// On Linux, the caller's goroutine sends a write of up to 64 KiB itself if a rail is idle (eager.go). Such a
// payload is always encrypted, and travels with its header.
//
// Deregister never waits for a peer that has stopped reading. Control RPCs share the other connections of the
// pool (Host.Dial).
//
// The stage runtime, the agent, the coordinator's endpoint and the commands import it. It must not import
// identity, gossip, stores or engines: TLS and the peer's identity are passed in as functions.
//
// # Ordering and ownership
//
//   - Writes from one Host to one (address, node) are placed in the order of their WriteImm calls. Each
//     completes exactly once, even if the connection breaks and the transfer resumes.
//   - The transport owns a source buffer until WriteImm returns, and a destination until Read returns. Peers
//     own a region until Deregister returns.
//   - The reader of a connection never waits for the application. Accept must not block, and completion queues
//     apply no back-pressure. A queue is still bounded: each peer has at most one unconsumed write per slot
//     region, because its next write needs the slot's answer.
package transport

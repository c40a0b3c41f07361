// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package comfy serves ComfyUI's own HTTP and WebSocket API on the coordinator, so that existing
// ComfyUI clients work with the cluster unchanged. It validates prompts, queues them by number,
// dispatches each to a worker, and relays the worker's messages. It executes no ComfyUI node
// itself.
//
// The commands import it, as does coordinator/comfy/pool, which implements Backend. It must not
// import the coordinator's other packages.
//
// Package promptcore decides every change of a prompt's state. These types work around it:
//
//   - driver applies events and performs the actions, under one mutex. A prompt enters the history
//     and leaves the queue within one step, so it is always in one of them.
//   - dispatcher chooses workers, and sets aside prompts whose bodies cannot be read.
//   - batchRunner adds the prompts of batches, and removes them when a batch is cancelled.
//   - monitor forecasts the ends of prompts, and reports why they cannot advance.
//   - storage writes records and blobs, and historyStore keeps the history in them.
//   - Server serves HTTP.
//
// A socket's frames are queued under the hub's lock and written by the socket's own goroutine, so a
// slow client blocks nothing.
//
// Each change is committed before a client hears of it, and a blob is stored before the record that
// names it. Without Config.Records, the records and their blobs are in memory.
package comfy

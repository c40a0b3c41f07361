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
// One mutex guards the queue, the running prompts and the history, so that a prompt is always in
// exactly one of them. A socket's frames are queued under the hub's lock and written by the
// socket's own goroutine, so a slow client blocks nothing.
//
// With Config.Records, the queue and the history are durable. Each change is committed before a
// client hears of it, and a blob is stored before the record that names it.
package comfy

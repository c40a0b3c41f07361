// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package pool runs whole prompts on registered ComfyUI workers. It implements comfy.Backend. It follows the workers'
// registrations, keeps one WebSocket to each under its own client id, and calls their API like any other client. It
// copies uploads and results between the workers and package filestore (see copier).
//
// The commands import it. Of the coordinator's packages it may import only coordinator/comfy and its internal
// packages.
//
// One goroutine per worker connects, polls and reconnects. Another reads the socket and passes its
// frames to the lease that holds the worker. A lease's Run does the rest in the caller's goroutine.
// The mutex of Pool guards the state of all workers, and no call to a worker is made while it is
// held.
package pool

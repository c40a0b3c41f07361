// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"
	"testing"
)

func TestOnlySmallMessagesAreBatched(t *testing.T) {
	const small = maxBundleBytes / 2
	for bundleBytes, want := range map[int]int{0: 0, maxBundleBytes: maxBatchBytes / small} { // older releases take no bundles
		q := &queue{target: target{member: 1}, bundleBytes: bundleBytes}
		q.started.Do(func() {}) // no writers take the messages
		x := &exchange{queues: []*queue{q}}
		x.AddToBatch(1, newMessage(0, 0, maxBundleBytes))
		for item := range uint64(19) {
			x.AddToBatch(1, newMessage(item, 0, small))
		}
		if len(q.batch) != want || len(q.left) != 20-want {
			t.Errorf("bundles of %d bytes: %d messages batched and %d queued, want %d batched", bundleBytes, len(q.batch), len(q.left), want)
		}
	}
}

func TestFailedBatchEndsTheAttempt(t *testing.T) {
	ctx, fail := context.WithCancelCause(t.Context())
	defer fail(nil)
	own, closed := &inbox{memory: make([]byte, 8)}, &inbox{}
	x := own.exchange(ctx, fail, [16]byte{}, 1, []target{{member: 1, local: closed}})
	x.AddToBatch(1, newMessage(1, 0, 8))
	x.SendBatch()
	x.flush()
	if left := x.queues[0].batchBytes.Load(); ctx.Err() == nil || left != 0 {
		t.Errorf("cause %v, %d bytes in flight", context.Cause(ctx), left)
	}
}

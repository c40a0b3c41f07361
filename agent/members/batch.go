// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"slices"

	"github.com/distorch/distorch/agent/group"
)

// maxBatchBytes limits the rows for one member that are batched or sent without an acknowledgement.
// The forward's goroutine sends a batch itself, so that no writer must be woken. More rows go to
// the writers, which send while the device computes.
const maxBatchBytes = 256 << 10

// AddToBatch holds a small message until SendBatch, and sends any other like Send.
func (x *exchange) AddToBatch(to int, m group.Message) {
	for _, q := range x.queues {
		if q.member != to {
			continue
		}
		fits := q.local != nil || recordHeaderBytes+int(m.Bytes) <= q.bundleBytes
		if !fits || q.batchBytes.Load()+int64(m.Bytes) > maxBatchBytes {
			x.enqueue(q, m)
			continue
		}
		q.batch = append(q.batch, m)
		q.batchBytes.Add(int64(m.Bytes))
	}
}

// SendBatch sends the held messages without waiting. Messages that a link cannot take at once go to
// the writers. One goroutine at a time may call AddToBatch and SendBatch.
func (x *exchange) SendBatch() {
	for _, q := range x.queues {
		slices.SortFunc(q.batch, compareUrgency)
		left := q.batch
		for len(left) > 0 {
			n := countBundled(left, q.bundleBytes)
			if !x.trySend(q, left[:n]) {
				q.batchBytes.Add(-sumBytes(left))
				x.enqueue(q, left...)
				break
			}
			left = left[n:]
		}
		q.batch = q.batch[:0]
	}
}

// trySend starts one transfer of batched messages. It returns false if that would have to wait.
func (x *exchange) trySend(q *queue, messages []group.Message) bool {
	bytes := sumBytes(messages)
	x.wg.Add(1)
	x.sending.start()
	done := func(err error) {
		x.sending.stop()
		q.batchBytes.Add(-bytes)
		if err != nil {
			x.failWrite(q, err)
		}
		x.wg.Done()
	}
	if q.local != nil {
		done(x.transfer(q, messages))
		return true
	}
	data, imm := x.bundle(messages)
	if x.box.host.TryWrite(x.ctx, q.addr, q.node, q.key, data, imm, done) {
		return true
	}
	x.sending.stop()
	x.wg.Done()
	return false
}

func sumBytes(messages []group.Message) (n int64) {
	for _, m := range messages {
		n += int64(m.Bytes)
	}
	return n
}

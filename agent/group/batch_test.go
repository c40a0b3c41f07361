// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group_test

import (
	"context"
	"errors"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/agent/group"
)

// batchingExchange holds every message until SendBatch.
type batchingExchange struct {
	group.Exchange
	held    []func()
	batches int
}

func (b *batchingExchange) AddToBatch(to int, m group.Message) {
	b.held = append(b.held, func() { b.Send(to, m) })
}

func (b *batchingExchange) SendBatch() {
	for _, send := range b.held {
		send()
	}
	b.held, b.batches = nil, b.batches+1
}

func (b *batchingExchange) Await(ctx context.Context, item uint64, n int64) error {
	if len(b.held) > 0 {
		return errors.New("a member waits with an unsent batch")
	}
	return b.Exchange.Await(ctx, item, n)
}

// With one chunk the members compute inline, and with two on the session's goroutine.
func TestBatchesAreSentBeforeWaiting(t *testing.T) {
	for _, heads := range []bool{false, true} {
		w := newWorld(t, 2, func(_ int, c *group.Config) { c.Heads = heads })
		want, runs := w.request(64, 1)
		for chunks := 1; chunks <= 2; chunks++ {
			output := w.members[group.Leader].Stage().Outputs[0].Host()[:len(want)]
			clear(output)
			local := group.NewLocal(w.members...)
			all, ctx := errgroup.WithContext(t.Context())
			for i, r := range runs {
				all.Go(func() error {
					x := &batchingExchange{Exchange: local.Of(i)}
					res, err := r.Do(ctx, group.Forward{
						Conditioning: w.conditioning, Shares: group.Split(r.Tokens(), 1, 1), Heads: []float64{1, 1}, Rank: i, Exchange: x, Chunks: chunks,
					})
					if n := int(res.Blocks) + i; !heads && chunks == 1 && x.batches != n { // the follower also sends its output
						t.Errorf("member %d sent %d batches, want %d", i, x.batches, n)
					}
					return err
				})
			}
			w.same("batches", want, output, all.Wait())
		}
	}
}

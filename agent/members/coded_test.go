// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/model/graph/shares"
)

// The link is busy for most of the time, but the leader waits for a member of half its speed. Both
// repeat a fifth of the work, so they finish together with 12 and 4 tiles.
func TestCodedSharesFollowSpeeds(t *testing.T) {
	var tiles shares.Tiles
	for i := range int64(16) {
		tiles = append(tiles, shares.Span{First: 256 * i, End: 256 * (i + 1)})
	}
	g, w, here := groupOn(t, "a", "b"), work{tokens: 4096, tiles: &tiles, repeated: 0.2}, []bool{true, true}
	g.balancer, g.timings = newBalancer([]float64{0.5, 0.5}, nil), make([]timing, 2)
	a := &attempt{group: g, partition: g.balancer.split(w, here)}
	a.recordTiming(0, timing{compute: time.Second, waiting: time.Second}, 800*time.Millisecond)
	a.recordTiming(1, timing{compute: 2 * time.Second}, 800*time.Millisecond)
	if got, want := g.balancer.split(w, here).parts, []shares.Span{{End: 3072}, {First: 3072, End: 4096}}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestDamagedCodesQuarantineTheirSender(t *testing.T) {
	ctx, fail := context.WithCancelCause(t.Context())
	defer fail(nil)
	g := groupOn(t, "a", "b", "c")
	g.inbox = &inbox{host: g.server.cfg.Transport, memory: make([]byte, 8)}
	defer g.inbox.close()
	err := (&attempt{group: g, fail: fail}).execute(ctx, make([]bool, 3), nil, nil, func(*exchange) error { return &group.DamagedError{Member: 2} })
	if l, ok := errors.AsType[*lostError](err); !ok || l.member != 2 {
		t.Errorf("got %v, want the loss of member 2", err)
	}
	expectApart(t, g, 2)
}

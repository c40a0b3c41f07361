// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/model/codedstate"
)

// limitedNetwork limits the rate at which each accepted connection is read.
type limitedNetwork struct {
	network.Network
	bytesPerSecond atomic.Int64
}

type limitedListener struct {
	net.Listener
	network *limitedNetwork
}

type limitedConn struct {
	net.Conn
	network *limitedNetwork
}

func (n *limitedNetwork) Listen(address string) (net.Listener, error) {
	ln, err := n.Network.Listen(address)
	return limitedListener{ln, n}, err
}

func (l limitedListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return limitedConn{c, l.network}, err
}

func (c limitedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	backoff.Sleep(context.Background(), time.Duration(int64(n)*int64(time.Second)/c.network.bytesPerSecond.Load()))
	return n, err
}

// When the link drops to a tenth, the leader continues alone with the same output. The member
// rejoins after the link has recovered.
func TestCodedStateOnADroppingLink(t *testing.T) { simulate(t, testCodedStateOnADroppingLink) }

func testCodedStateOnADroppingLink(t *testing.T) {
	const rate = 1e6
	link := &limitedNetwork{Network: network.From(testContext(t))}
	link.bytesPerSecond.Store(rate)
	networks.Store(t.Name(), link)
	r, ctx := emptyRig(t, "bf16")
	var err error
	if r.graph, err = codedstate.Rewrite(r.graph, 3); err != nil {
		t.Fatal(err)
	}
	r.shareStage(ctx, "state", 2, []float64{0.5, 0.5}, func(_ int, e engine.Engine) engine.Engine { return pace(e) })
	var want []byte
	forward := func() (followerShare float64, problem string) {
		t.Helper()
		got, stats, err := r.forward(t.Context())
		if err != nil || want != nil && !bytes.Equal(got, want) {
			t.Fatalf("the output changed, or %v", err)
		}
		want = got
		return stats[0].Members[1].Share, stats[0].Members[1].Problem
	}
	if share, problem := forward(); share == 0 {
		t.Fatalf("the follower is idle on the full link: %s", problem)
	}
	link.bytesPerSecond.Store(rate / 10)
	for range 8 {
		forward()
	}
	if share, problem := forward(); share > 0 || !strings.Contains(problem, "too slow") {
		t.Errorf("on the slow link the follower has the share %v and the problem %q", share, problem)
	}
	link.bytesPerSecond.Store(rate)
	backoff.Sleep(t.Context(), backoff.First)
	if share, problem := forward(); share == 0 {
		t.Errorf("the follower did not rejoin: %s", problem)
	}
}

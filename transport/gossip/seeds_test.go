// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gossip

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// exchangeCounter counts the streams that its member opens for state exchanges.
type exchangeCounter struct {
	net.Conn
	count *atomic.Int64
}

func (c exchangeCounter) Write(b []byte) (int, error) {
	if bytes.Equal(b, []byte{streamSync}) {
		c.count.Add(1)
	}
	return c.Conn.Write(b)
}

func TestJoinTakesFewExchanges(t *testing.T) {
	run(t, 20, func(c *cluster, m []*member) {
		var exchanges atomic.Int64
		last := c.start("z", 99, func(cfg *Config) {
			dial := cfg.Dial
			cfg.Dial = func(ctx context.Context, addr, node string) (net.Conn, error) {
				conn, err := dial(ctx, addr, node)
				return exchangeCounter{conn, &exchanges}, err
			}
		})
		defer last.stop()
		synctest.Wait() // No time passes, so no periodic exchange is counted.
		if got := exchanges.Load(); got > maxJoins || len(last.Members()) != len(m)+1 {
			c.t.Errorf("%d exchanges found %d members, want at most %d for %d", got, len(last.Members()), maxJoins, len(m)+1)
		}
	})
}

func TestOnlyOneIdleMemberListsSeeds(t *testing.T) {
	run(t, 10, func(c *cluster, _ []*member) {
		countLists := func() int {
			<-time.After(time.Minute)
			synctest.Wait()
			c.mu.Lock()
			defer c.mu.Unlock()
			return c.lists
		}
		if before, after := countLists(), countLists(); after-before != 4 {
			c.t.Errorf("%d listings in a minute, want one member's 4", after-before)
		}
	})
}

// A large cluster that starts at once opens no more connections than its probes need, and still tells a departure
// from a failure.
func TestLargeClusterOpensFewConnections(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const size = 4 * maxMeshSize
		c := &cluster{t: t, net: newNetwork()}
		var all []*member
		defer func() {
			var wg sync.WaitGroup
			for _, m := range all {
				wg.Go(m.stop)
			}
			wg.Wait()
			<-time.After(time.Minute) // lets memberlist's own goroutines end
		}()
		for i := range size {
			all = append(all, c.start(fmt.Sprint("n", i), byte(i+1), nil))
			synctest.Wait()
		}
		const seconds = 5
		<-time.After(seconds * time.Second)
		// Each second has a probe and a reply. A member also joins, and may repeat that or exchange its state once.
		if got, most := c.net.dials.Load(), int64(size*(2*seconds+4*maxJoins)); got > most {
			t.Errorf("%d connections, want at most %d", got, most)
		}
		c.within(2*time.Minute, "all see all", func() bool {
			return !slices.ContainsFunc(all, func(m *member) bool { return len(m.Members()) != size })
		})
		all[1].stop()
		<-time.After(5 * time.Second)
		// Gossip is random, so a few members may miss the metadata.
		informed := slices.DeleteFunc(slices.Clone(all), func(m *member) bool { return !m.saw("left n1") })
		if len(informed) < size/2 {
			t.Errorf("only %d of %d members saw a departure", len(informed), size)
		}
	})
}

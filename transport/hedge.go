// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"net"
	"time"
)

const (
	// hedgeAfter is how long a connection attempt may be unanswered before another one starts.
	hedgeAfter = 250 * time.Millisecond
	maxHedged  = 3
)

// dialHedged calls dial, and again every 250 ms while no attempt has ended, three times at most.
// It returns the result of the first attempt that ends, and cancels the others.
//
// TCP repeats a lost SYN only after 1 s, which is all of the default RedialFor. A longer RedialFor
// would delay the detection of every dead peer.
func dialHedged(ctx context.Context, dial func(context.Context) (net.Conn, error)) (net.Conn, error) {
	type result struct {
		conn net.Conn
		err  error
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan result, maxHedged)
	attempt := func() {
		conn, err := dial(ctx)
		results <- result{conn, err}
	}
	tick := time.NewTicker(hedgeAfter)
	defer tick.Stop()
	go attempt()
	for started := 1; ; {
		select {
		case <-tick.C:
			if started < maxHedged {
				started++
				go attempt()
			}
		case first := <-results:
			cancel()
			for range started - 1 {
				if late := <-results; late.err == nil {
					_ = late.conn.Close() // nothing was sent on it
				}
			}
			return first.conn, first.err
		}
	}
}

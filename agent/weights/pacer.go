// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"sync"
	"time"
)

const (
	// idleQueueDelay and busyQueueDelay are the queueing delays that a background copy may cause. The
	// second applies while this node loads a stage or has an open run.
	idleQueueDelay, busyQueueDelay = 20 * time.Millisecond, 2 * time.Millisecond
	// urgentQueueDelay applies to a copy that a request waits for. With whole pieces in flight, a slow link would
	// queue for many seconds, and the nodes' heartbeats would time out.
	urgentQueueDelay = 200 * time.Millisecond
	// minReadBytes and maxReadBytes bound one read.
	minReadBytes, maxReadBytes = 8 << 10, 2 << 20
	// readsPerRound is the number of reads whose shortest duration decides the next size. The minimum
	// filters out the delays of thread scheduling and of Wi-Fi retransmissions.
	readsPerRound = 4
)

// pacer limits the bytes that a copy has in flight from one node. It is a delay-based
// congestion control like LEDBAT (RFC 6817). Reads grow until they fill the link, and shrink when
// other traffic makes them wait. The zero value is ready, and it is safe for concurrent use.
type pacer struct {
	isUrgent bool // A request waits for the copy. It is set before the first read.

	mu       sync.Mutex
	size     int           // of a read, in bytes; 0 means minReadBytes
	base     time.Duration // shortest read of all rounds
	shortest time.Duration // read of this round
	reads    int           // in this round
}

// readBytes returns the size of the next read.
func (p *pacer) readBytes() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return max(p.size, minReadBytes)
}

// observe records the duration of a read of n bytes.
func (p *pacer) observe(n int, took time.Duration, isBusy bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	size := max(p.size, minReadBytes)
	if n != size {
		return // the end of a piece, or a read of the previous round
	}
	if took = max(took, time.Microsecond); p.reads == 0 || took < p.shortest {
		p.shortest = took
	}
	if p.reads++; p.reads < readsPerRound {
		return
	}
	if p.base == 0 || p.shortest < p.base {
		p.base = p.shortest
	}
	delay := max(idleQueueDelay, p.base) // two reads fill a link only if each lasts two round trips
	if p.isUrgent {
		delay = max(delay, urgentQueueDelay)
	} else if isBusy {
		delay = busyQueueDelay
	}
	factor := min(2, float64(p.base+delay)/float64(p.shortest))
	p.size, p.reads = min(int(factor*float64(size)), maxReadBytes), 0
}

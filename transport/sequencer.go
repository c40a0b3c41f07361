// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"io"
	"net"
	"sync"
	"time"
)

// sequencer delivers the frames of a session's rails in the order in which they were sent. It also closes all of these
// rails together.
type sequencer struct {
	mu     sync.Mutex
	turn   sync.Cond
	next   uint64 // number of the frame whose turn it is
	ended  bool
	closer []io.Closer
}

func newSequencer() *sequencer {
	o := &sequencer{next: 1}
	o.turn.L = &o.mu
	return o
}

// join adds a connection, which is closed with the others.
func (o *sequencer) join(c io.Closer) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.ended { // do not collect the connections of a peer that keeps redialling
		_ = c.Close()
		return
	}
	o.closer = append(o.closer, c)
}

// hangUpPollInterval is how often a rail checks for a closed connection while its frame waits, because it reads nothing
// meanwhile.
const hangUpPollInterval = time.Second

// wait blocks until it is the frame's turn or the session ends. It ends the session if gone reports that the peer has
// disconnected.
func (o *sequencer) wait(number uint64, gone func() bool) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	if !o.ended && o.next != number {
		waiting := true
		var poll *time.Timer
		poll = time.AfterFunc(hangUpPollInterval, func() {
			if gone() {
				o.end()
			}
			o.mu.Lock()
			defer o.mu.Unlock()
			if waiting {
				poll.Reset(hangUpPollInterval)
			}
		})
		defer func() {
			waiting = false
			poll.Stop()
		}()
	}
	for !o.ended && o.next != number {
		o.turn.Wait()
	}
	if o.ended {
		return net.ErrClosed
	}
	return nil
}

func (o *sequencer) advance() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.next++
	o.turn.Broadcast()
}

// end closes the session's connections.
func (o *sequencer) end() {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.ended {
		return
	}
	o.ended = true
	for _, c := range o.closer {
		_ = c.Close() // its user gets an error from the next read or write
	}
	o.turn.Broadcast()
}

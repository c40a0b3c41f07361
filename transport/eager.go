// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"fmt"
	"slices"
)

// maxEagerBytes limits an eager write, which the caller's goroutine sends itself. Waking the link's
// sender would take longer than that, above all while every core computes.
const maxEagerBytes = 64 << 10

// TryWrite starts a small WriteImm and returns without waiting for the peer. It returns false, and
// does nothing, if the write cannot be sent at once. The caller then uses WriteImm.
//
// After a result of true, src must never change, and done is called once with the write's result.
// done must not block or call the Host.
func (h *Host) TryWrite(ctx context.Context, addr string, peer NodeID, dst RemoteKey, src []byte, imm Immediate, done func(error)) bool {
	t := newTransfer(dst, 0, imm)
	t.src, t.total = [][]byte{src}, uint64(len(src))
	l, err := h.linkTo(target{addr, peer}, forWrites)
	if err != nil || t.total > dst.Bytes || ctx.Err() != nil {
		return false
	}
	select {
	case l.slots <- struct{}{}:
	default:
		return false
	}
	l.mu.Lock()
	send := l.enqueueEager(t)
	if send == nil {
		l.mu.Unlock()
		<-l.slots
		return false
	}
	stop := context.AfterFunc(ctx, func() { l.cancel(t, context.Cause(ctx)) })
	t.notify = func(err error) {
		if stop(); err != nil {
			err = fmt.Errorf("write %d bytes to node %s: %w", t.total, peer, err)
		}
		done(err)
	}
	l.mu.Unlock()
	send()
	return true
}

// enqueueEager queues t and returns a function that sends it. It returns nil, and does nothing, if
// t is too large or would overtake another frame. The caller holds mu, and calls send without it.
func (l *link) enqueueEager(t *transfer) (send func()) {
	r := l.eagerRail
	if r == nil || t.total > maxEagerBytes || l.sending.Load() > 0 || len(l.aborts) > 0 || slices.ContainsFunc(l.pending, l.hasFrameToSend) || !r.sending.TryLock() {
		return nil
	}
	l.enqueue(t)
	f, breakStream := t.next(t.total), l.breakStream
	l.number++
	f.number = l.number
	l.traffic.sent.Add(t.total)
	l.eagerWrites.Add(1)
	return func() {
		r.sendEager(f, func(err error) {
			if err != nil {
				breakStream(err)
			}
			l.eagerWrites.Done()
		})
	}
}

// setEagerRail lets eager writes use a stream of the new session, if its socket can be written
// without blocking. The returned function ends that, and waits for the writes in progress.
func (l *link) setEagerRail(st stream) (end func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if r, isRail := st.(*rail); isRail && !l.reads && r.writeNow != nil {
		l.eagerRail = r
	}
	return func() {
		l.mu.Lock()
		r := l.eagerRail
		l.eagerRail = nil
		l.mu.Unlock()
		if r != nil {
			r.interrupt()
		}
		l.eagerWrites.Wait()
	}
}

// sendEager sends a sealed frame without blocking. If the socket is full, a goroutine writes the
// rest. The caller has locked r.sending, which is unlocked before done is called.
func (r *rail) sendEager(f *frame, done func(error)) {
	buffer := r.chunks.Get(frameBytes)
	finish := func(err error) {
		r.sending.Unlock()
		r.chunks.Put(buffer)
		done(err)
	}
	rest, err := r.seal((*buffer)[:0], f)
	f.release()
	if err == nil {
		rest = rest[r.writeNow(rest):]
	}
	if err != nil || len(rest) == 0 {
		finish(err)
		return
	}
	go func() {
		_, err := r.conn.Write(rest)
		finish(err)
	}()
}

// SharesMemory reports whether writes to a peer currently pass through shared memory.
func (h *Host) SharesMemory(addr string, peer NodeID) bool {
	h.mu.Lock()
	l := h.links[target{addr, peer}]
	h.mu.Unlock()
	if l == nil {
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.eagerRail != nil && l.eagerRail.shm != nil
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

var (
	errResume  = errors.New("stream is restarted to resume after damage")
	errStalled = errors.New("peer has stopped reading")
	errOpening = errors.New("no connection")
)

// link is the initiating side of all writes to one target, or of all reads from it. It has a queue of transfers, one
// goroutine that opens sessions while the queue is not empty, and two goroutines per stream of a session. A new
// session resumes the unfinished transfers of the previous one.
type link struct {
	host       *Host
	target     target
	reads      bool          // true for READs, false for WRITEs
	silentFor  time.Duration // see Config.SilentFor
	redialFor  time.Duration // see Config.RedialFor
	traffic    *traffic
	id         [16]byte
	slots      chan struct{} // one per transfer in pending
	created    time.Time
	lastActive atomic.Int64 // when the last byte arrived, in nanoseconds after created

	sending     atomic.Int32 // frames that the senders have taken and not yet written
	eagerWrites sync.WaitGroup

	// Owned by run.
	conn       *grpc.ClientConn
	generation uint64

	mu           sync.Mutex
	work         sync.Cond // signals a frame to send, or the end of a session
	closed       bool
	lastID       uint64
	pending      []*transfer // in order of id, none finished
	aborts       []uint64
	copies       copyQueue[*transfer]
	number       uint64                  // of the last frame that was taken for the session
	breakStream  context.CancelCauseFunc // nil between sessions
	usesRails    bool                    // the session's streams are rails
	eagerRail    *rail                   // carries eager writes; nil if the session has none
	raw          *activityConn           // newest connection that gRPC dialled
	broken       []*activityConn         // connections that this link broke, and that gRPC may not have closed yet
	outage       outage                  // the current period without acknowledgements
	waitingSince time.Time               // start of the wait for the peer
	silenceTimer *time.Timer             // closes the session of an unresponsive peer; nil if not armed
}

// linkKind distinguishes the links to one target.
type linkKind int

const (
	forWrites linkKind = iota
	forReads
	forSlowReads // see WithSlowLink
)

// linkTo returns the link to a target, and creates it if necessary.
func (h *Host) linkTo(t target, kind linkKind) (*link, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed {
		return nil, ErrClosed
	}
	links := h.links
	silentFor := h.cfg.SilentFor
	redialFor := h.cfg.RedialFor
	switch kind {
	case forReads:
		links = h.readers
	case forSlowReads:
		links = h.slowReaders
		silentFor = max(silentFor, slowLinkTimeout)
		redialFor = max(redialFor, slowLinkTimeout)
	}
	if l := links[t]; l != nil {
		return l, nil
	}
	l := &link{
		host: h, target: t, reads: kind != forWrites, silentFor: silentFor, redialFor: redialFor,
		traffic: h.trafficOf(t.node), created: time.Now(), slots: make(chan struct{}, maxOutstanding),
	}
	l.work.L = &l.mu
	if _, err := rand.Read(l.id[:]); err != nil {
		return nil, err
	}
	links[t] = l
	h.wg.Go(l.run)
	return l, nil
}

// runTransfer submits a transfer, and waits until it has ended and its buffers are released.
func (h *Host) runTransfer(ctx context.Context, to target, t *transfer) error {
	if err := ctx.Err(); err != nil {
		return context.Cause(ctx)
	}
	kind := forWrites
	if t.dst != nil {
		kind = forReads
		if ctx.Value(slowLinkKey{}) != nil {
			kind = forSlowReads
		}
	}
	l, err := h.linkTo(to, kind)
	if err != nil {
		return err
	}
	if err := l.submit(ctx, t); err != nil {
		return err
	}
	select {
	case <-t.done:
	case <-ctx.Done():
		l.cancel(t, context.Cause(ctx))
	}
	l.release(t)
	return t.err
}

// submit queues t. It blocks while maxOutstanding transfers are pending.
func (l *link) submit(ctx context.Context, t *transfer) error {
	select {
	case l.slots <- struct{}{}:
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-l.host.ctx.Done():
		return ErrClosed
	}
	l.mu.Lock()
	if send := l.enqueueEager(t); send != nil {
		l.mu.Unlock()
		send()
		return nil
	}
	defer l.mu.Unlock()
	if l.closed {
		<-l.slots
		return ErrClosed
	}
	l.enqueue(t)
	l.work.Signal()
	return nil
}

// enqueue numbers t and adds it to the pending transfers. The caller holds mu and a slot.
func (l *link) enqueue(t *transfer) {
	l.lastID++
	t.id = l.lastID
	if l.breakStream != nil {
		t.holds = append(t.holds, &hold{})
	}
	if len(l.pending) == 0 {
		l.waitingSince, l.outage = time.Now(), outage{} // an outage of cancelled transfers must not count against t
	}
	l.pending = append(l.pending, t)
	l.armSilenceTimer()
}

// finish ends a pending transfer. It needs the mutex.
func (l *link) finish(t *transfer, err error) {
	i := slices.Index(l.pending, t)
	if i < 0 {
		return
	}
	l.pending = slices.Delete(l.pending, i, i+1)
	t.err = err
	close(t.done)
	<-l.slots
	if t.notify != nil {
		t.notify(err)
	}
}

// failAll ends all pending transfers with err. It needs the mutex.
func (l *link) failAll(err error) {
	for len(l.pending) > 0 {
		l.finish(l.pending[0], err)
	}
}

// cancel ends t, and sends an abort if t has started. A READ over gRPC cannot be aborted, so its stream is closed,
// and the other transfers resume on the next one.
func (l *link) cancel(t *transfer, cause error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	select {
	case <-t.done:
		return
	default:
	}
	switch {
	case l.breakStream == nil || !t.begun:
	case l.reads && !l.usesRails:
		l.breakStream(errResume)
	default:
		l.aborts = append(l.aborts, t.id)
	}
	l.finish(t, cause)
	l.work.Signal()
}

// release waits until nothing refers to t's bytes.
func (l *link) release(t *transfer) {
	l.mu.Lock()
	holds, waitLimit := slices.Clone(t.holds), cmp.Or(l.host.cfg.releaseTimeout, sourceGrace)
	if t.err == nil { // the peer is alive, and will soon release the payloads that were passed by reference
		waitLimit = l.host.cfg.SilentFor
	}
	l.mu.Unlock()
	timer := time.NewTimer(waitLimit)
	defer timer.Stop()
	for _, h := range holds {
		if h.wait(timer.C) {
			continue
		}
		l.breakConnection()
		timer.Reset(sourceGrace)
		if !h.wait(timer.C) {
			h.abandon()
			h.wait(nil)
		}
		timer.Reset(sourceGrace)
	}
	if slices.ContainsFunc(holds, (*hold).isLent) {
		l.awaitBroken()
	}
}

// breakConnection ends the session and its connections, so that nothing waits for the
// peer; other transfers resume on the next one.
func (l *link) breakConnection() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.breakStream != nil {
		l.breakStream(errStalled)
	}
	l.breakRaw()
}

// run owns the link until the Host closes.
func (l *link) run() {
	stop := context.AfterFunc(l.host.ctx, l.wakeAll)
	defer stop()
	for l.waitForWork() {
		l.host.sleep(l.endSession(l.session()))
	}
	l.mu.Lock()
	l.closed = true
	l.failAll(ErrClosed)
	if l.silenceTimer != nil {
		l.silenceTimer.Stop()
	}
	l.mu.Unlock()
	l.closeConn()
}

func (l *link) wakeAll() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.work.Broadcast()
}

func (l *link) closeConn() {
	if l.conn != nil {
		_ = l.conn.Close() // fails only if it is already closed
		l.conn = nil
	}
}

func (l *link) waitForWork() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	for len(l.pending) == 0 && l.host.ctx.Err() == nil {
		l.work.Wait()
	}
	return l.host.ctx.Err() == nil
}

// hello returns the header that opens a session. The receiver then resumes the link's open transfers, and rejects
// frames of older sessions.
func (l *link) hello() header { return header{kind: kindHello, transfer: l.generation, key: l.id} }

// session opens streams, resumes the pending transfers and sends until a stream ends. It returns the cause.
func (l *link) session() error {
	ctx, cancel := context.WithCancelCause(l.host.ctx)
	defer cancel(nil)
	l.mu.Lock()
	left := l.outage.remaining(l.redialFor)
	l.mu.Unlock()
	opening := time.AfterFunc(left, func() { cancel(errOpening) })
	l.generation++
	streams, usesRails, err := l.open(ctx)
	if !opening.Stop() {
		endAll(streams) // they may have opened just as the timeout expired
		return fmt.Errorf("%w: %w", errOpening, errors.Join(err, context.Cause(ctx)))
	}
	if err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, l.wakeAll)
	defer stop()
	l.attach(cancel, usesRails)
	endEagerWrites := l.setEagerRail(streams[0])
	var wg sync.WaitGroup
	for _, st := range streams {
		wg.Go(func() {
			err := receiveLoop(st, l.accept)
			if errors.Is(err, io.EOF) {
				err = errors.New("peer ended the stream")
			}
			cancel(err)
		})
		wg.Go(func() {
			if err := l.send(ctx, st); !errors.Is(err, io.EOF) { // after io.EOF, the receiving goroutine gets the cause
				cancel(err)
			}
		})
	}
	wg.Wait()
	endEagerWrites()
	endAll(streams)
	return context.Cause(ctx)
}

// open opens a session's streams with the fastest carrier that the target supports.
func (l *link) open(ctx context.Context) (streams []stream, usesRails bool, err error) {
	if l.host.cfg.Secure != nil {
		hello := l.hello()
		if l.reads {
			hello.offset = helloReads
		}
		if streams, err = l.host.openRails(ctx, l.target, hello, l.markActive); !errors.Is(err, ErrNoRails) {
			return streams, true, err
		}
	}
	streams, err = l.openGRPC(ctx)
	return streams, false, err
}

// attach starts a session. It rewinds each pending transfer to its last confirmed byte.
func (l *link) attach(cancel context.CancelCauseFunc, usesRails bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.breakStream, l.usesRails, l.number = cancel, usesRails, 0
	for _, t := range l.pending {
		t.issued, t.begun = t.confirmed, false
		t.holds = append(t.holds, &hold{})
	}
	l.waitingSince = time.Now()
	l.armSilenceTimer()
}

// send sends on one stream until ctx ends.
func (l *link) send(ctx context.Context, st stream) error {
	for {
		f := l.next(ctx, st)
		if f == nil {
			return context.Cause(ctx)
		}
		err := st.send(f)
		l.sending.Add(-1)
		if err != nil {
			return err
		}
		l.traffic.sent.Add(uint64(f.header.payload))
	}
}

// next waits for the next frame to send, aborts first. It returns nil when ctx has ended.
func (l *link) next(ctx context.Context, st stream) *frame {
	l.mu.Lock()
	defer l.mu.Unlock()
	for ctx.Err() == nil {
		f := l.takeFrame(st)
		if f == nil {
			l.work.Wait()
			continue
		}
		l.number++
		f.number = l.number
		l.sending.Add(1)
		if l.usesRails && slices.ContainsFunc(l.pending, l.hasFrameToSend) {
			l.work.Signal() // another rail can send the next frame
		}
		return f
	}
	return nil
}

// hasFrameToSend reports whether t has a frame to send. It needs the mutex.
func (l *link) hasFrameToSend(t *transfer) bool { return !t.begun || !l.reads && t.issued < t.total }

// takeFrame returns the next frame to send, or nil. It needs the mutex.
func (l *link) takeFrame(st stream) *frame {
	if len(l.aborts) > 0 {
		f := &frame{header: header{kind: kindAbort, transfer: l.aborts[0]}}
		l.aborts = slices.Delete(l.aborts, 0, 1)
		return f
	}
	for _, t := range l.pending {
		switch {
		case !l.hasFrameToSend(t):
		case l.reads:
			return t.request()
		default:
			if n := st.refBytes(l.host.cfg.Memory.contiguousBytes(t)); n > 0 {
				return t.next(n)
			}
			return t.next(l.stripeBytes(t, st.maxPayload(t.total)))
		}
	}
	return nil
}

// minStripeBytes is the smallest part of a transfer that is worth a separate frame.
const minStripeBytes = 128 << 10

// stripeBytes returns the payload size for t's frames. It divides a short transfer among all rails, so that every core
// encrypts. A limit above railChunkBytes is kept, because that transfer is long or unencrypted.
func (l *link) stripeBytes(t *transfer, maxBytes uint64) uint64 {
	if !l.usesRails || maxBytes > railChunkBytes {
		return maxBytes
	}
	part := (t.total/uint64(l.host.cfg.Rails) + 4095) &^ 4095
	return min(max(part, minStripeBytes), maxBytes)
}

// accept handles a received frame: a reply, or a chunk of a READ. For a chunk it returns the function that copies the
// payload to its destination.
func (l *link) accept(a *arrival) (func(payload) error, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	var t *transfer
	err := a.err
	switch {
	case err != nil:
	case a.reply != nil:
		if !l.handleReply(a.reply) {
			return nil, errResume
		}
		return nil, nil
	case a.header.kind != kindChunk || !l.reads:
		err = fmt.Errorf("frame of kind %d: %w", a.header.kind, ErrUnexpectedFrame)
	default:
		t, err = l.findRead(&a.header)
	}
	if err != nil {
		l.recordDamage(nil, err)
		return nil, errResume
	}
	if t == nil {
		return nil, nil // cancelled
	}
	h := a.header
	t.issued += uint64(h.payload)
	pending := &pendingCopy[*transfer]{transfer: t, from: h.position, end: t.issued}
	l.copies = append(l.copies, pending)
	held := t.holds[len(t.holds)-1]
	held.add(1)
	return func(p payload) error {
		err := p.copyTo(&h, t.dst[h.position:h.position+uint64(h.payload)])
		held.add(-1)
		return l.finishCopy(pending, err)
	}, nil
}

// findRead returns the READ that a chunk belongs to, or nil if it was cancelled. It needs the mutex.
func (l *link) findRead(h *header) (*transfer, error) {
	i := slices.IndexFunc(l.pending, func(t *transfer) bool { return t.id == h.transfer })
	if i < 0 && l.usesRails && h.transfer <= l.lastID {
		return nil, nil
	}
	if i >= 0 {
		t := l.pending[i]
		if t.begun && h.region == t.key.Region && h.offset == t.off && h.position == t.issued && h.total == t.total {
			return t, nil
		}
	}
	return nil, fmt.Errorf("bytes %d to %d of transfer %d: %w", h.position, h.position+uint64(h.payload), h.transfer, ErrUnexpectedFrame)
}

// finishCopy records the result of copying a chunk, and finishes the READs that are complete.
func (l *link) finishCopy(done *pendingCopy[*transfer], err error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, p := range l.copies.finish(done, err) {
		t := p.transfer
		if p.err != nil && !errors.Is(p.err, errPayload) {
			return p.err
		}
		if p.err != nil {
			l.recordDamage(t, fmt.Errorf("transfer %d behind byte %d: %w", t.id, t.confirmed, ErrChecksum))
			return errResume
		}
		l.traffic.received.Add(p.end - t.confirmed)
		t.confirmed = p.end
		t.damageCount, l.outage = 0, outage{}
		if t.confirmed == t.total {
			l.finish(t, nil)
		}
	}
	return nil
}

// handleReply handles a reply. It returns false if the session must be restarted. It needs the mutex.
func (l *link) handleReply(r *reply) bool {
	i := slices.IndexFunc(l.pending, func(t *transfer) bool { return t.id == r.transfer })
	if i < 0 {
		if r.kind == kindRefusal && r.code == codeMalformed && len(l.pending) > 0 {
			return l.recordDamage(l.pending[0], l.refusedError(l.pending[0], r))
		}
		return true // cancelled, or answered before
	}
	t := l.pending[i]
	if r.kind == kindAck {
		if r.position > t.total || l.reads {
			return l.recordDamage(t, fmt.Errorf("acknowledged %d of %d bytes: %w", r.position, t.total, ErrMalformed))
		}
		if r.position > t.confirmed {
			t.confirmed, t.damageCount = r.position, 0
		}
		l.outage = outage{}
		if t.confirmed == t.total {
			l.finish(t, nil)
		}
		return true
	}
	err := l.refusedError(t, r)
	switch r.code {
	case codeChecksum, codeMalformed:
		return l.recordDamage(t, err)
	case codeGap:
		if r.position >= t.confirmed && r.position < t.total {
			t.confirmed = r.position
			return l.recordDamage(t, err)
		}
	}
	l.outage = outage{}
	l.finish(t, err)
	return true
}

func (l *link) op() string {
	if l.reads {
		return "read from"
	}
	return "write to"
}

func (l *link) refusedError(t *transfer, r *reply) error {
	return &RefusedError{Op: l.op(), Node: l.target.node, Addr: l.target.addr, Region: t.key.Region, Reason: r.message, Kind: r.code.sentinel()}
}

// recordDamage counts a corrupt frame against t, or against the oldest transfer if t is nil. That transfer fails after
// maxDamageRetries retries. The result is always false: the session must restart, because the frames after a corrupt one
// are discarded. It needs the mutex.
func (l *link) recordDamage(t *transfer, err error) bool {
	if t == nil && len(l.pending) > 0 {
		t = l.pending[0]
	}
	if t == nil {
		return false
	}
	t.damageCount++
	l.host.log.Warn("bulk transfer damaged", "node_id", string(l.target.node), "transfer", t.id, "times", t.damageCount, "error", err)
	if t.damageCount > maxDamageRetries {
		l.finish(t, err)
	}
	return false
}

// endSession decides after a session whether the pending transfers fail or resume. It returns the delay before the next
// session.
func (l *link) endSession(cause error) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.breakStream, l.aborts, l.copies = nil, nil, nil
	if errors.Is(cause, errResume) {
		return 0
	}
	if c := status.Code(cause); c == codes.Unavailable || errors.Is(cause, errStalled) {
		// The HTTP/2 connection is gone. gRPC never releases the buffers that it had queued, but no longer reads
		// them. Close the socket directly, because the TLS close alert would block on a peer that does not read.
		l.breakRaw()
		for _, t := range l.pending {
			for _, h := range t.holds {
				h.abandon()
			}
		}
	}
	if len(l.pending) == 0 || l.host.ctx.Err() != nil {
		l.outage = outage{}
		return 0
	}
	switch status.Code(cause) {
	case codes.Unimplemented, codes.Unauthenticated, codes.PermissionDenied:
		l.failAll(&RefusedError{Op: l.op(), Node: l.target.node, Addr: l.target.addr, Reason: cause.Error(), Kind: ErrNotPermitted})
		return 0
	}
	// The session may have begun to dial for transfers that were cancelled since.
	isTimedOut := errors.Is(cause, errOpening) && time.Since(l.waitingSince) >= l.redialFor
	pause, spent := l.outage.recordFailure(l.redialFor, isTimedOut)
	if spent {
		l.failAll(ErrPeerUnreachable{Node: l.target.node, Addr: l.target.addr, Err: cause})
		l.outage = outage{}
		l.closeConn() // otherwise gRPC would redial for ever
		return 0
	}
	l.host.log.Info("bulk connection broken, dialling again", "node_id", string(l.target.node), "error", cause)
	return pause
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/internal/base/stopwatch"
	"github.com/distorch/distorch/transport"
)

// UnreachedError reports that a member could not reach another.
type UnreachedError struct {
	Node   string // id
	Err    error
	member int // of several there may be
}

func (e *UnreachedError) Error() string { return e.Err.Error() }
func (e *UnreachedError) Unwrap() error { return e.Err }

// reason is the error in one line, for a sentence that names both ends.
func (e *UnreachedError) reason() string {
	why := e.Err
	if u, ok := errors.AsType[transport.ErrPeerUnreachable](why); ok {
		why = u.Err
	}
	line, _, _ := strings.Cut(transport.Reason(why), "\n")
	return line
}

// errLeaving is a failed write that is the sender's fault, not the receiver's.
var errLeaving = errors.New("its agent is stopping")

// inbox is the memory that other members write their rows to. It gets a new key after each
// cancelled attempt, so that late writes are rejected.
type inbox struct {
	host   *transport.Host
	queue  *transport.Queue
	memory []byte
	from   map[transport.NodeID][16]byte // members and their incarnations
	imm    transport.Immediate           // whose deployment, epoch and stage it is
	node   string                        // the id of this node
	lender *lender                       // nil if other members cannot read the memory

	mu      sync.Mutex
	region  *transport.Region
	local   *localBuffer // the same memory, to members of this process
	attempt uint64       // that is computed; earlier ones are over
	got     map[arrival]uint64
	offers  map[offerKey]offer
	changed chan struct{}
}

// arrival identifies an item of an attempt.
type arrival struct{ attempt, item uint64 }

// open lets the others write, by a new key.
func (b *inbox) open() (transport.RemoteKey, error) {
	b.close()
	r, err := b.host.RegisterSink(b, uint64(len(b.memory)), transport.OnQueue(b.queue), transport.WithTag(b), transport.AtEpoch(b.imm.Epoch), transport.WithAccept(b.accept), transport.SkipCompletions(isBundle))
	if err != nil {
		return transport.RemoteKey{}, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.region, b.local, b.got, b.changed = r, &localBuffer{memory: b.memory}, map[arrival]uint64{}, make(chan struct{})
	b.offers = map[offerKey]offer{}
	return r.Key(), nil
}

// close revokes the key. No write lands after it returns.
func (b *inbox) close() {
	b.mu.Lock()
	r, inside := b.region, b.local
	b.region, b.local = nil, nil
	b.mu.Unlock()
	if r != nil {
		r.Deregister()
		inside.close()
	}
}

// accept is asked before the first byte of rows is placed.
func (b *inbox) accept(peer transport.Peer, _ transport.RegionInfo, imm transport.Immediate, _ uint64) error {
	if inc, ok := b.from[peer.Node]; !ok || inc != imm.SenderIncarnation || imm.DeploymentID != b.imm.DeploymentID || imm.Stage != b.imm.Stage {
		return fmt.Errorf("%w: node %s does not share this stage", transport.ErrRefused, peer.Node)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if imm.Sequence < b.attempt {
		return fmt.Errorf("%w: attempt %d is over", transport.ErrUnexpectedFrame, imm.Sequence)
	}
	return nil
}

// arrived counts rows that are whole.
func (b *inbox) arrived(c transport.Completion) {
	b.count(c.Region, arrival{c.Imm.Sequence, uint64(c.Imm.Branch)<<32 | uint64(c.Imm.Step)}, c.Length)
}

func (b *inbox) count(region *transport.Region, a arrival, bytes uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if region != b.region || a.attempt < b.attempt {
		return
	}
	b.got[a] += bytes
	b.wake()
}

// wake notifies the goroutines in await. The caller holds mu.
func (b *inbox) wake() {
	close(b.changed)
	b.changed = make(chan struct{})
}

// begin discards the counts of earlier attempts.
func (b *inbox) begin(attempt uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.attempt = attempt
	for a := range b.got {
		if a.attempt < attempt {
			delete(b.got, a)
		}
	}
	maps.DeleteFunc(b.offers, func(k offerKey, _ offer) bool { return k.attempt < attempt })
}

// await waits until so many bytes of an item are here.
func (b *inbox) await(ctx context.Context, a arrival, bytes uint64) error {
	for {
		b.mu.Lock()
		got, changed := b.got[a], b.changed
		b.mu.Unlock()
		if got >= bytes {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// target is another member of an attempt.
type target struct {
	member int
	addr   string
	node   transport.NodeID
	key    transport.RemoteKey
	local  *inbox // its inbox if it is in this process; otherwise nil
}

// exchange sends and receives one member's rows during one attempt.
type exchange struct {
	box    *inbox
	imm    transport.Immediate
	ctx    context.Context
	fail   context.CancelCauseFunc
	queues []*queue
	wg     sync.WaitGroup
	// timeout limits the total time spent waiting for other members. Zero means no limit.
	timeout time.Duration
	waited  time.Duration
	sending busyTimer

	own   offer         // this member's rows
	loans map[int]offer // the borrowed windows, by member
}

// writers is how many writes to one member are under way at a time: the wire need not
// wait for an answer.
const writers = 2

func (b *inbox) exchange(ctx context.Context, fail context.CancelCauseFunc, sender [16]byte, attempt uint64, others []target) *exchange {
	x := &exchange{box: b, imm: b.imm, ctx: ctx, fail: fail, loans: map[int]offer{}}
	x.imm.Sequence, x.imm.SenderIncarnation = attempt, sender
	b.begin(attempt)
	b.mu.Lock()
	x.own = offer{b.lender, b.local}
	b.mu.Unlock()
	for _, t := range others {
		q := &queue{target: t, wake: make(chan struct{}, writers)}
		if t.local == nil {
			q.bundleBytes = min(maxBundleBytes, len(b.memory)) // a transfer must fit into the region
		}
		x.queues = append(x.queues, q)
	}
	return x
}

// Send implements group.Exchange.
func (x *exchange) Send(to int, m group.Message) {
	if q := x.findQueue(to); q != nil {
		x.enqueue(q, m)
	}
}

// enqueue passes messages to a member's writers, which start at the first call.
func (x *exchange) enqueue(q *queue, messages ...group.Message) {
	q.put(messages...)
	q.started.Do(func() {
		for range writers {
			x.wg.Go(func() { x.write(q) })
		}
	})
}

// HasArrived reports whether n bytes of an item are in the window.
func (x *exchange) HasArrived(item uint64, n int64) bool {
	x.box.mu.Lock()
	defer x.box.mu.Unlock()
	return x.box.got[arrival{x.imm.Sequence, item}] >= uint64(n)
}

// Await implements group.Exchange.
func (x *exchange) Await(ctx context.Context, item uint64, n int64) error {
	began := stopwatch.Start()
	defer func() { x.waited += began.Elapsed() }()
	if x.timeout > 0 {
		var end context.CancelFunc
		ctx, end = context.WithTimeoutCause(ctx, x.timeout-x.waited, errSlowLink)
		defer end()
	}
	return x.box.await(ctx, arrival{x.imm.Sequence, item}, uint64(n))
}

// flush ends the attempt's loans, and waits until everything is written. The forward must have returned.
func (x *exchange) flush() {
	x.returnLoans()
	for _, q := range x.queues {
		q.end()
	}
	x.wg.Wait()
}

func (x *exchange) write(q *queue) {
	for {
		messages := q.take(x.ctx)
		if messages == nil {
			return
		}
		x.sending.start()
		err := x.transfer(q, messages)
		x.sending.stop()
		if err != nil {
			x.failWrite(q, err)
			return
		}
	}
}

// failWrite ends the attempt after a failed write to a member.
func (x *exchange) failWrite(q *queue, err error) {
	if errors.Is(err, transport.ErrClosed) {
		x.fail(errLeaving)
	} else {
		x.fail(&UnreachedError{string(q.node), err, q.member})
	}
}

// transfer writes one message, or several in a bundle, to a member.
func (x *exchange) transfer(q *queue, messages []group.Message) error {
	imm, m := x.imm, messages[0]
	at, data := uint64(m.At+m.Shift), x.box.memory[m.At:m.At+m.Bytes]
	switch {
	case q.local != nil:
		return q.local.writeLocal(q.key, m, data, imm.Sequence)
	case len(messages) > 1:
		at = 0
		data, imm = x.bundle(messages)
	default:
		imm.Step, imm.Branch = uint32(m.Item), uint32(m.Item>>32)
	}
	return x.box.host.WriteImm(x.ctx, q.addr, q.node, q.key, at, [][]byte{data}, imm)
}

// queue holds the messages for one member, which are sent in the order of need.
type queue struct {
	target
	wake        chan struct{} // holds a token for each writer that may look
	bundleBytes int           // limit of a bundle; 0 sends every message alone
	started     sync.Once     // starts the writers

	batch      []group.Message // held until SendBatch
	batchBytes atomic.Int64    // of batch, and of earlier batches that are not acknowledged

	mu    sync.Mutex
	left  []group.Message
	ended bool
}

func (q *queue) put(messages ...group.Message) {
	q.mu.Lock()
	q.left = append(q.left, messages...)
	q.mu.Unlock()
	for range min(len(messages), writers) {
		q.signal()
	}
}

func (q *queue) signal() {
	select {
	case q.wake <- struct{}{}:
	default:
	}
}

func (q *queue) end() {
	q.mu.Lock()
	q.ended = true
	q.mu.Unlock()
	for range writers {
		q.signal()
	}
}

// compareUrgency orders messages as their receiver needs them.
func compareUrgency(a, b group.Message) int {
	return cmp.Or(cmp.Compare(a.Item, b.Item), cmp.Compare(a.At, b.At))
}

// take waits for the most urgent message, and returns it with the next ones that fit into its
// bundle. It returns nil when no more will come.
func (q *queue) take(ctx context.Context) []group.Message {
	for {
		q.mu.Lock()
		if len(q.left) > 0 {
			slices.SortFunc(q.left, compareUrgency)
			n := countBundled(q.left, q.bundleBytes)
			taken := q.left[:n:n]
			q.left = q.left[n:]
			q.mu.Unlock()
			return taken
		}
		ended := q.ended
		q.mu.Unlock()
		if ended {
			return nil
		}
		select {
		case <-q.wake:
		case <-ctx.Done():
			return nil
		}
	}
}

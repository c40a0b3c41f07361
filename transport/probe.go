// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/base/stopwatch"
)

const (
	probeEchoes = 11
	// probePause lets both ends fall asleep between echoes, as they do between
	// the hops of a forward.
	probePause   = 2 * time.Millisecond
	probeDiscard = 2 << 20 // lets token buckets of 1 MB run dry
	probeLimit   = 1200 * time.Millisecond
	probeBurst   = 150 * time.Millisecond
	// probeDry ends the discarding on links so slow that a bucket matters less
	// than the time.
	probeDry      = 400 * time.Millisecond
	probeSmall    = 64 << 10
	probeInFlight = 16 << 20
	probeMeasured = 4 // acknowledgements at least
)

// ProbeResult is what a link did.
type ProbeResult struct {
	RoundTrip      time.Duration // median of small frames
	BytesPerSecond float64       // in steady state, through codec, checksum and copy
	Bytes          uint64        // that the rate is made of
	Elapsed        time.Duration // that the rate is made of
	Carrier        Carrier
}

// Probe measures the round trip and the bandwidth to a peer, on connections
// of its own. It takes at most 1.2 s after the connection stands. The rate is
// that of acknowledgements after the first 2 MB, over at least 150 ms where
// time allows; on a link that moves less than a frame in the time, what was
// acknowledged at all.
func (h *Host) Probe(ctx context.Context, addr string, peer NodeID) (ProbeResult, error) {
	return h.ProbeBy(ctx, addr, peer, Best)
}

// ProbeBy is Probe by one carrier: Best, GRPC or RawTCP, which a node of an older build
// does not know (ErrNoRails).
func (h *Host) ProbeBy(ctx context.Context, addr string, peer NodeID, by Carrier) (ProbeResult, error) {
	ctx, cancel := context.WithCancel(network.ForProbe(ctx))
	defer cancel()
	stop := context.AfterFunc(h.ctx, cancel)
	defer stop()
	opening := time.AfterFunc(h.cfg.RedialFor, cancel)
	streams, end, err := h.openProbe(ctx, target{addr, peer}, by)
	defer end()
	if !opening.Stop() || err != nil {
		endAll(streams) // they may have been ready just then
		return ProbeResult{}, fmt.Errorf("probe: %w", ErrPeerUnreachable{Node: peer, Addr: addr, Err: err})
	}
	p := prober{streams: streams, cancel: cancel, payload: make([]byte, ChunkBytes)}
	res, err := p.measure()
	res.Carrier = by
	if by == Best {
		res.Carrier = GRPC
		if r, ok := streams[0].(*rail); ok {
			res.Carrier = r.carrier()
		}
	}
	cancel()
	endAll(streams)
	if err != nil {
		return res, fmt.Errorf("probe node %s at %s: %w", peer, addr, err)
	}
	return res, nil
}

// openProbe opens streams as a link does.
func (h *Host) openProbe(ctx context.Context, to target, by Carrier) (streams []stream, end func(), err error) {
	if by == RawTCP {
		streams, err = h.openRaw(ctx, to)
		return streams, func() {}, err
	}
	if h.cfg.Secure != nil && by == Best {
		streams, err = h.openRails(ctx, to, header{kind: kindHello, offset: helloProbe}, nil)
		if !errors.Is(err, ErrNoRails) {
			return streams, func() {}, err
		}
	}
	conn, err := h.newConn(to, func(ctx context.Context, addr string) (net.Conn, error) {
		return h.dialContext(network.ForProbe(ctx), addr) // gRPC dials with a context of its own
	})
	if err != nil {
		return nil, func() {}, err
	}
	end = func() { _ = conn.Close() } // nothing is lost
	st, err := conn.NewStream(ctx, frameStream(), methodProbe, frameCallOptions()...)
	if err != nil {
		return nil, end, err
	}
	return []stream{grpcStream{st, &h.chunks}}, end, nil
}

// prober is the asking side. Its payload is not constant, in case something on
// the way compresses.
type prober struct {
	streams []stream
	cancel  context.CancelFunc
	payload []byte
	nextID  atomic.Uint64
}

// ack is the arrival of an acknowledgement.
type ack struct {
	bytes uint64 // acknowledged in all
	at    time.Time
}

func (p *prober) measure() (ProbeResult, error) {
	var x uint64 = 88172645463325252
	for i := range p.payload {
		x ^= x << 13
		x ^= x >> 7
		x ^= x << 17
		p.payload[i] = byte(x)
	}
	var trips []time.Duration
	pause := time.NewTicker(probePause)
	defer pause.Stop()
	taken := make([]uint64, len(p.streams)) // bytes that the peer has acknowledged on each
	for range probeEchoes {
		<-pause.C
		watch := stopwatch.Start()
		if err := p.send(p.streams[0], 64); err != nil {
			return ProbeResult{}, err
		}
		if _, err := p.receive(p.streams[0], &taken[0]); err != nil {
			return ProbeResult{}, err
		}
		trips = append(trips, watch.Elapsed())
	}
	slices.Sort(trips)
	res := ProbeResult{RoundTrip: trips[len(trips)/2]}
	from, to, err := p.stream(taken)
	if err != nil {
		return res, err
	}
	res.Bytes, res.Elapsed = to.bytes-from.bytes, to.at.Sub(from.at)
	if res.Elapsed > 0 {
		res.BytesPerSecond = float64(res.Bytes) / res.Elapsed.Seconds()
	}
	return res, nil
}

func (p *prober) send(st stream, n int) error {
	return st.send(&frame{
		header: header{kind: kindProbe, payload: uint32(n), transfer: p.nextID.Add(1)},
		pieces: [][]byte{p.payload[:n]},
	})
}

// receive takes an acknowledgement and says how many bytes are new in it.
func (p *prober) receive(st stream, taken *uint64) (uint64, error) {
	a, err := st.receive()
	if err != nil {
		return 0, err
	}
	defer a.payload.free()
	if a.err != nil {
		return 0, a.err
	}
	if a.reply == nil || a.reply.kind != kindAck || a.reply.position <= *taken {
		return 0, fmt.Errorf("no acknowledgement after %d bytes: %w", *taken, ErrUnexpectedFrame)
	}
	fresh := a.reply.position - *taken
	*taken = a.reply.position
	return fresh, nil
}

// stream keeps the link full until the limit and returns the acknowledgements
// between which the rate is taken. Other goroutines send and receive within a window
// that grows with the rate seen.
func (p *prober) stream(taken []uint64) (from, to ack, err error) {
	w := newProbeWindow(int(p.streams[0].most(longTransfer)))
	ended := make(chan struct{})
	acks, errs := make(chan uint64), make(chan error, len(p.streams))
	var wg sync.WaitGroup
	for i, st := range p.streams {
		wg.Go(func() {
			for n := w.reserve(); n > 0; n = w.reserve() {
				if p.send(st, n) != nil {
					return // the reader learns why
				}
			}
		})
		wg.Go(func() {
			for {
				fresh, err := p.receive(st, &taken[i])
				if err != nil {
					errs <- err
					return
				}
				select {
				case acks <- fresh:
				case <-ended:
					return
				}
			}
		})
	}
	begin := ack{at: time.Now()}
	limit := time.AfterFunc(probeLimit, p.cancel)
	defer func() {
		limit.Stop()
		close(ended)
		w.close()
		p.cancel()
		wg.Wait()
	}()
	for measured := 0; ; {
		select {
		case fresh := <-acks:
			to = ack{bytes: to.bytes + fresh, at: time.Now()}
		case err := <-errs:
			if to.bytes == 0 || limit.Stop() {
				return from, to, err
			}
			if from.at.IsZero() || to.bytes == from.bytes {
				from = begin
			}
			return from, to, nil
		}
		w.acknowledge(to.bytes, to.at.Sub(begin.at))
		if from.at.IsZero() {
			if to.bytes >= probeDiscard || to.at.Sub(begin.at) >= probeDry {
				from = to
			}
			continue
		}
		measured++
		if measured >= probeMeasured*len(p.streams) && to.at.Sub(from.at) >= probeBurst {
			return from, to, nil
		}
	}
}

// probeWindow says how much may be under way: about a tenth of a second of
// what the link moves, in frames of about ten milliseconds, so that slow links
// are measured finely and fast ones as transfers use them.
type probeWindow struct {
	mu     sync.Mutex
	room   sync.Cond
	sent   uint64
	acked  uint64
	limit  uint64
	frame  int
	most   int // bytes of a frame
	closed bool
}

func newProbeWindow(most int) *probeWindow {
	w := &probeWindow{limit: probeDiscard, frame: probeSmall, most: most}
	w.room.L = &w.mu
	return w
}

// reserve waits for room and gives the length of the next frame, 0 at the end.
func (w *probeWindow) reserve() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	for !w.closed && w.sent-w.acked+uint64(w.frame) > w.limit {
		w.room.Wait()
	}
	if w.closed {
		return 0
	}
	w.sent += uint64(w.frame)
	return w.frame
}

func (w *probeWindow) acknowledge(total uint64, since time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.acked = total
	if total >= probeDiscard || since >= probeDry {
		rate := float64(total) / max(since.Seconds(), 1e-6)
		w.limit = uint64(min(max(rate/10, 4*probeSmall), probeInFlight))
		for w.frame = probeSmall; w.frame < w.most && float64(w.frame) < rate/100; w.frame *= 2 {
		}
		w.limit = max(w.limit, 4*uint64(w.frame))
	}
	w.room.Broadcast()
}

func (w *probeWindow) close() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.closed = true
	w.room.Broadcast()
}

// serveProbe answers a probe over gRPC.
func (h *Host) serveProbe(s grpc.ServerStream) error {
	if _, err := h.peerOf(s.Context()); err != nil {
		return err
	}
	st := grpcStream{s, &h.chunks}
	if err := pump(st, newProbed(st).accept); !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}

// probed takes frames as a write does, into a scratch region, and acknowledges the bytes
// so far.
type probed struct {
	stream  stream
	scratch *Region
	taken   uint64
}

func newProbed(st stream) *probed {
	return &probed{stream: st, scratch: &Region{buf: make([]byte, ChunkBytes)}}
}

func (p *probed) accept(a *arrival) (func(payload) error, error) {
	hd, err := a.header, a.err
	if err == nil && hd.kind != kindProbe {
		err = fmt.Errorf("frame of kind %d: %w", hd.kind, ErrUnexpectedFrame)
	}
	if err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "probe: %v", err)
	}
	hd.offset, hd.position = 0, 0
	return func(payload payload) error {
		if err := p.scratch.place(&hd, payload); err != nil {
			return status.Errorf(codes.InvalidArgument, "probe: %v", err)
		}
		p.taken += uint64(hd.payload)
		return p.stream.send(&frame{reply: &reply{kind: kindAck, transfer: hd.transfer, position: p.taken}})
	}, nil
}

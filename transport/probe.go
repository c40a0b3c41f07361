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
	// probePause lets both ends become idle between echoes, as they do between the hops of a forward.
	probePause       = 2 * time.Millisecond
	probeWarmUpBytes = 2 << 20 // warm-up that drains token buckets of 1 MB
	probeLimit       = 1200 * time.Millisecond
	probeBurst       = 150 * time.Millisecond
	// probeMaxWarmUp limits the warm-up on slow links, where the time matters more than a token bucket.
	probeMaxWarmUp = 400 * time.Millisecond
	probeSmall     = 64 << 10
	probeInFlight  = 16 << 20
	probeMinAcks   = 4 // per stream
)

// ProbeResult is the measured latency and bandwidth of a link.
type ProbeResult struct {
	RoundTrip      time.Duration // median of small frames
	BytesPerSecond float64       // in steady state, through codec, checksum and copy
	Bytes          uint64        // in the measured interval
	Elapsed        time.Duration // length of the measured interval
	Carrier        Carrier
}

// Probe measures the round trip and the bandwidth to a peer, on separate connections. It takes at most 1.2 s after
// connecting. The rate counts the bytes acknowledged after the first 2 MB, over at least 150 ms if time allows. If
// the link moves less than a frame in that interval, the rate counts all acknowledged bytes.
func (h *Host) Probe(ctx context.Context, addr string, peer NodeID) (ProbeResult, error) {
	return h.ProbeBy(ctx, addr, peer, Best)
}

// ProbeBy is Probe with a given carrier: Best, GRPC or RawTCP. RawTCP fails with ErrNoRails if the host has no
// Config.Secure, or if the peer sends no greeting.
func (h *Host) ProbeBy(ctx context.Context, addr string, peer NodeID, by Carrier) (ProbeResult, error) {
	ctx, cancel := context.WithCancel(network.ForProbe(ctx))
	defer cancel()
	stop := context.AfterFunc(h.ctx, cancel)
	defer stop()
	opening := time.AfterFunc(h.cfg.RedialFor, cancel)
	streams, end, err := h.openProbe(ctx, target{addr, peer}, by)
	defer end()
	if !opening.Stop() || err != nil {
		endAll(streams) // they may have opened just as the timeout expired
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

// prober is the sending side of a probe. Its payload is pseudo-random, in case the network compresses.
type prober struct {
	streams []stream
	cancel  context.CancelFunc
	payload []byte
	nextID  atomic.Uint64
}

// ack is the arrival of an acknowledgement.
type ack struct {
	bytes uint64 // total acknowledged so far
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

// receive reads an acknowledgement and returns the number of newly acknowledged bytes.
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

// stream saturates the link for at most probeLimit, and returns the first and last acknowledgement of the measured
// interval. Other goroutines send and receive, within a window that grows with the observed rate.
func (p *prober) stream(taken []uint64) (from, to ack, err error) {
	w := newProbeWindow(int(p.streams[0].maxPayload(longTransfer)))
	ended := make(chan struct{})
	acks, errs := make(chan uint64), make(chan error, len(p.streams))
	var wg sync.WaitGroup
	for i, st := range p.streams {
		wg.Go(func() {
			for n := w.reserve(); n > 0; n = w.reserve() {
				if p.send(st, n) != nil {
					return // the receiving side gets the error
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
			if to.bytes >= probeWarmUpBytes || to.at.Sub(begin.at) >= probeMaxWarmUp {
				from = to
			}
			continue
		}
		measured++
		if measured >= probeMinAcks*len(p.streams) && to.at.Sub(from.at) >= probeBurst {
			return from, to, nil
		}
	}
}

// probeWindow limits the bytes in flight to about 100 ms of traffic, in frames of about 10 ms. Slow links are thus
// measured finely, and fast ones with the frames of real transfers.
type probeWindow struct {
	mu       sync.Mutex
	hasSpace sync.Cond
	sent     uint64
	acked    uint64
	limit    uint64
	frame    int
	maxFrame int // bytes of a frame
	closed   bool
}

func newProbeWindow(maxBytes int) *probeWindow {
	w := &probeWindow{limit: probeWarmUpBytes, frame: probeSmall, maxFrame: maxBytes}
	w.hasSpace.L = &w.mu
	return w
}

// reserve waits for space in the window, and returns the length of the next frame. It returns 0 after close.
func (w *probeWindow) reserve() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	for !w.closed && w.sent-w.acked+uint64(w.frame) > w.limit {
		w.hasSpace.Wait()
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
	if total >= probeWarmUpBytes || since >= probeMaxWarmUp {
		rate := float64(total) / max(since.Seconds(), 1e-6)
		w.limit = uint64(min(max(rate/10, 4*probeSmall), probeInFlight))
		for w.frame = probeSmall; w.frame < w.maxFrame && float64(w.frame) < rate/100; w.frame *= 2 {
		}
		w.limit = max(w.limit, 4*uint64(w.frame))
	}
	w.hasSpace.Broadcast()
}

func (w *probeWindow) close() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.closed = true
	w.hasSpace.Broadcast()
}

// serveProbe answers a probe over gRPC.
func (h *Host) serveProbe(s grpc.ServerStream) error {
	if _, err := h.peerOf(s.Context()); err != nil {
		return err
	}
	st := grpcStream{s, &h.chunks}
	if err := receiveLoop(st, newProbeReceiver(st).accept); !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}

// probeReceiver is the receiving side of a probe. It copies frames into a scratch region like a WRITE, and acknowledges the
// running total.
type probeReceiver struct {
	stream  stream
	scratch *Region
	taken   uint64
}

func newProbeReceiver(st stream) *probeReceiver {
	return &probeReceiver{stream: st, scratch: &Region{buf: make([]byte, ChunkBytes)}}
}

func (p *probeReceiver) accept(a *arrival) (func(payload) error, error) {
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

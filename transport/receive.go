// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	serviceName = "distorch.v1.Bulk"
	methodWrite = "/" + serviceName + "/Write"
	methodRead  = "/" + serviceName + "/Read"
	methodProbe = "/" + serviceName + "/Probe"

	// maxStoredReplies is how many finished transfers a link remembers, so that a
	// replay is answered and not placed again. A sender has at most
	// maxOutstanding unanswered ones.
	maxStoredReplies = 256
	maxOutstanding   = 128
	// linksPerPeer bounds the state that one peer can make this side keep.
	linksPerPeer = 16
)

// RegisterService adds the Bulk service to a server made with ServerOptions.
func (h *Host) RegisterService(s grpc.ServiceRegistrar) {
	s.RegisterService(&grpc.ServiceDesc{
		ServiceName: serviceName,
		HandlerType: (*any)(nil),
		Streams: []grpc.StreamDesc{
			{StreamName: "Write", Handler: func(_ any, s grpc.ServerStream) error { return h.serveWrite(s) }, ServerStreams: true, ClientStreams: true},
			{StreamName: "Read", Handler: func(_ any, s grpc.ServerStream) error { return h.serveRead(s) }, ServerStreams: true, ClientStreams: true},
			{StreamName: "Probe", Handler: func(_ any, s grpc.ServerStream) error { return h.serveProbe(s) }, ServerStreams: true, ClientStreams: true},
		},
		Metadata: "distorch/v1/data.proto",
	}, h)
}

// inbound is a transfer that has begun to arrive.
type inbound struct {
	header    header // of its first frame
	region    *Region
	confirmed uint64 // length of the prefix that is in the region
	accepted  uint64 // confirmed, plus the bytes being copied
	resumed   uint64 // confirmed at the start of this session
	damaged   bool   // until its sender resumes it
}

// inboundLink is the receiver's state for one link of a sender. It outlives sessions, so that a new session can
// resume the open transfers.
type inboundLink struct {
	peer    Peer
	id      [16]byte
	traffic *traffic

	mu         sync.Mutex
	copied     sync.Cond  // signals that a payload has been copied
	generation uint64     // of the newest session; older ones may place nothing
	fresh      bool       // no frame of this generation was accepted yet
	order      *sequencer // of the newest session's rails; nil: it has a gRPC stream
	last       uint64     // newest transfer begun
	open       []*inbound // in order of id; all but the newest have all their chunks
	copies     copyQueue[*inbound]
	done       [maxStoredReplies]reply // answers to finished transfers, by id
	streams    int                     // guarded by the Host's mutex
	used       uint64                  // guarded by the Host's mutex
}

type linkKey struct {
	node NodeID
	link [16]byte
}

// attach returns the state of a link, which it creates if necessary, and counts one more stream.
func (h *Host) attach(p Peer, id [16]byte) *inboundLink {
	h.mu.Lock()
	defer h.mu.Unlock()
	key := linkKey{p.Node, id}
	l := h.inbound[key]
	if l == nil {
		h.evict(p.Node)
		l = &inboundLink{peer: p, id: id, traffic: h.trafficOf(p.Node)}
		l.copied.L = &l.mu
		h.inbound[key] = l
	}
	h.linkClock++
	l.used = h.linkClock
	l.streams++
	return l
}

func (h *Host) detach(l *inboundLink) {
	h.mu.Lock()
	defer h.mu.Unlock()
	l.streams--
}

// evict removes a peer's least recently used links without a stream while it has too many. They belong to processes
// that have ended.
func (h *Host) evict(node NodeID) {
	for {
		n := 0
		var oldest *inboundLink
		for k, l := range h.inbound {
			if k.node != node {
				continue
			}
			n++
			if l.streams == 0 && (oldest == nil || l.used < oldest.used) {
				oldest = l
			}
		}
		if n < linksPerPeer || oldest == nil {
			return
		}
		delete(h.inbound, linkKey{node, oldest.id})
	}
}

// peerOf returns the authenticated peer of a call.
func (h *Host) peerOf(ctx context.Context) (Peer, error) {
	node, role, err := h.cfg.PeerFrom(ctx)
	if err != nil {
		return Peer{}, status.Errorf(codes.Unauthenticated, "bulk: %v", err)
	}
	return Peer{Node: NodeID(node), Role: role}, nil
}

// errSuperseded ends a session that is not the link's newest.
var errSuperseded = status.Error(codes.Aborted, "bulk: a newer stream of this link exists")

// serveWrite receives the frames of one gRPC stream.
func (h *Host) serveWrite(s grpc.ServerStream) error {
	p, err := h.peerOf(s.Context())
	if err != nil {
		return err
	}
	k := &writeReceiver{host: h, peer: p, stream: grpcStream{s, &h.chunks}}
	defer k.close()
	if err := receiveLoop(k.stream, k.accept); !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}

// writeReceiver receives the frames of one stream of a sender's link. The stream continues after a refused frame.
type writeReceiver struct {
	host       *Host
	peer       Peer
	stream     stream
	link       *inboundLink // nil before hello
	generation uint64
}

func (k *writeReceiver) close() {
	if k.link != nil {
		k.host.detach(k.link)
	}
}

// begin handles a session's hello. It returns the sequencer if the session uses rails.
func (k *writeReceiver) begin(hello *header, usesRails bool) (*sequencer, error) {
	k.link, k.generation = k.host.attach(k.peer, hello.key), hello.transfer
	o, ok := k.link.begin(k.generation, usesRails)
	if !ok {
		return nil, errSuperseded
	}
	return o, nil
}

func (k *writeReceiver) accept(a *arrival) (func(payload) error, error) {
	hd := a.header
	if a.err == nil && hd.kind == kindHello && k.link == nil {
		_, err := k.begin(&hd, false)
		return nil, err
	}
	var r reply
	switch {
	case a.err != nil:
		r = refusal(hd.transfer, 0, a.err)
	case k.link == nil || hd.kind != kindChunk && hd.kind != kindAbort:
		r = refusal(hd.transfer, 0, fmt.Errorf("frame of kind %d: %w", hd.kind, ErrUnexpectedFrame))
	default:
		var l *pendingCopy[*inbound]
		var ok bool
		if l, r, ok = k.host.receive(k.link, k.generation, &hd); !ok {
			return nil, errSuperseded
		}
		if l != nil {
			return func(p payload) error { return k.sendReplies(k.link.finishCopy(l, l.transfer.region.place(&hd, p))...) }, nil
		}
	}
	if r.kind == 0 {
		return nil, nil
	}
	return func(payload) error { return k.sendReplies(r) }, nil
}

func (k *writeReceiver) sendReplies(replies ...reply) error {
	for i := range replies {
		if err := k.stream.send(&frame{reply: &replies[i]}); err != nil {
			return err
		}
	}
	return nil
}

func refusal(transfer, position uint64, err error) reply {
	return reply{kind: kindRefusal, code: codeOf(err), transfer: transfer, position: position, message: err.Error()}
}

// begin makes a session the link's newest. It is called once per rail. Older sessions can then write nothing, so
// bytes from a broken connection's buffers cannot overwrite newer ones.
func (l *inboundLink) begin(generation uint64, usesRails bool) (*sequencer, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if generation < l.generation || generation == l.generation && (!usesRails || l.order == nil) {
		return nil, false
	}
	if generation > l.generation {
		if l.order != nil {
			l.order.end()
		}
		l.generation, l.order, l.fresh = generation, nil, true
		if usesRails {
			l.order = newSequencer()
		}
	}
	for l.fresh && len(l.copies) > 0 {
		l.copied.Wait()
	}
	if l.generation != generation {
		return nil, false
	}
	if l.fresh {
		l.fresh = false
		for _, o := range l.open {
			o.accepted, o.resumed, o.damaged = o.confirmed, o.confirmed, false
		}
	}
	return l.order, true
}

// receive handles a chunk or an abort. It returns either a copy to perform or a reply to send. A reply of kind 0 is
// not sent. ok is false if the session has been superseded.
func (h *Host) receive(l *inboundLink, generation uint64, hd *header) (place *pendingCopy[*inbound], r reply, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.generation != generation {
		return nil, reply{}, false
	}
	if hd.kind == kindAbort {
		l.abort(hd.transfer)
		return nil, reply{}, true
	}
	i := slices.IndexFunc(l.open, func(o *inbound) bool { return o.header.transfer == hd.transfer })
	if i < 0 {
		if hd.transfer <= l.last {
			return nil, l.answerReplay(hd), true
		}
		if hd.position != 0 {
			return nil, reply{kind: kindRefusal, code: codeGap, transfer: hd.transfer, message: "transfer has no beginning here"}, true
		}
		if r, ok := h.start(l, hd); !ok {
			return nil, r, l.generation == generation
		}
		i = len(l.open) - 1
	}
	place, r = l.acceptChunk(l.open[i], hd)
	return place, r, true
}

// abortIncomplete aborts the open transfers that lack chunks, because a sender starts a transfer only after it has sent the
// previous one.
func (l *inboundLink) abortIncomplete() {
	for _, o := range slices.Clone(l.open) {
		if o.accepted < o.header.total {
			l.finish(refusal(o.header.transfer, o.confirmed, ErrAborted))
		}
	}
}

// abort ends the transfer, or makes sure that it never begins.
func (l *inboundLink) abort(transfer uint64) {
	if transfer > l.last {
		l.abortIncomplete()
		l.last = transfer
	} else if !slices.ContainsFunc(l.open, func(o *inbound) bool { return o.header.transfer == transfer }) {
		return
	}
	l.finish(refusal(transfer, 0, ErrAborted))
}

// finish closes a transfer and records its reply.
func (l *inboundLink) finish(r reply) reply {
	l.done[r.transfer%maxStoredReplies] = r
	l.open = slices.DeleteFunc(l.open, func(o *inbound) bool { return o.header.transfer == r.transfer })
	return r
}

// answerReplay answers a chunk of a finished transfer without placing it.
func (l *inboundLink) answerReplay(hd *header) reply {
	if r := l.done[hd.transfer%maxStoredReplies]; r.kind != 0 && r.transfer == hd.transfer {
		return r
	}
	return refusal(hd.transfer, 0, fmt.Errorf("transfer %d ended long ago: %w", hd.transfer, ErrUnexpectedFrame))
}

// start opens a transfer.
func (h *Host) start(l *inboundLink, hd *header) (reply, bool) {
	if slices.ContainsFunc(l.open, func(o *inbound) bool { return o.damaged }) {
		return reply{kind: kindRefusal, code: codeGap, transfer: hd.transfer, message: "the transfer before is damaged"}, false
	}
	l.abortIncomplete()
	l.last = hd.transfer
	h.mu.Lock()
	region := h.regions[hd.region]
	h.mu.Unlock()
	if region == nil {
		return l.finish(refusal(hd.transfer, 0, fmt.Errorf("region %d: %w", hd.region, ErrUnknownRegion))), false
	}
	if err := region.admit(l.peer, hd); err != nil {
		return l.finish(refusal(hd.transfer, 0, err)), false
	}
	generation := l.generation
	for slices.ContainsFunc(l.copies, func(p *pendingCopy[*inbound]) bool {
		return p.transfer.region == region && hd.offset < p.transfer.header.offset+p.end && p.transfer.header.offset+p.from < hd.offset+hd.total
	}) {
		l.copied.Wait() // an earlier write must not overwrite this one
	}
	if l.generation != generation {
		return reply{}, false
	}
	l.open = append(l.open, &inbound{header: *hd, region: region})
	return reply{}, true
}

// acceptChunk accepts the next bytes of an open transfer.
func (l *inboundLink) acceptChunk(o *inbound, hd *header) (*pendingCopy[*inbound], reply) {
	if f := &o.header; hd.total != f.total {
		return nil, l.finish(refusal(hd.transfer, o.confirmed, fmt.Errorf("total of %d bytes after %d: %w", hd.total, f.total, ErrLength)))
	} else if hd.region != f.region || hd.key != f.key || hd.offset != f.offset || hd.imm != f.imm {
		return nil, l.finish(refusal(hd.transfer, o.confirmed, fmt.Errorf("transfer %d changed its destination: %w", hd.transfer, ErrUnexpectedFrame)))
	}
	end := hd.position + uint64(hd.payload)
	switch {
	case hd.position > o.accepted:
		return nil, reply{kind: kindRefusal, code: codeGap, transfer: hd.transfer, position: o.confirmed, message: fmt.Sprintf("byte %d before byte %d", hd.position, o.accepted)}
	case end <= o.accepted && hd.total != 0:
		return nil, reply{kind: kindAck, transfer: hd.transfer, position: o.confirmed}
	case hd.position < o.resumed: // the frame size has changed, and the last acknowledgement was lost
		return nil, reply{kind: kindRefusal, code: codeGap, transfer: hd.transfer, position: o.confirmed, message: fmt.Sprintf("bytes from %d on are here up to %d", hd.position, o.confirmed)}
	case hd.position < o.accepted:
		return nil, l.finish(refusal(hd.transfer, o.confirmed, fmt.Errorf("bytes %d to %d after %d: %w", hd.position, end, o.accepted, ErrUnexpectedFrame)))
	}
	o.accepted = end
	p := &pendingCopy[*inbound]{transfer: o, from: hd.position, end: end}
	l.copies = append(l.copies, p)
	return p, reply{}
}

// finishCopy records the result of a copy, and returns the replies that are due.
func (l *inboundLink) finishCopy(p *pendingCopy[*inbound], err error) (answers []reply) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, p := range l.copies.finish(p, err) {
		if r := l.confirmCopy(p); r.kind != 0 {
			answers = append(answers, r)
		}
	}
	l.copied.Broadcast()
	return answers
}

func (l *inboundLink) confirmCopy(p *pendingCopy[*inbound]) reply {
	o := p.transfer
	id := o.header.transfer
	switch {
	case !slices.Contains(l.open, o), p.from != o.confirmed: // it was ended, or is damaged
		return reply{}
	case errors.Is(p.err, ErrChecksum):
		o.accepted, o.damaged = o.confirmed, true
		return refusal(id, o.confirmed, p.err) // stays open, the sender resumes
	case p.err != nil:
		return l.finish(refusal(id, o.confirmed, p.err))
	}
	l.traffic.received.Add(p.end - p.from)
	o.confirmed, o.damaged = p.end, false
	ack := reply{kind: kindAck, transfer: id, position: o.confirmed}
	if o.confirmed < o.header.total {
		return ack
	}
	if err := o.region.complete(l.peer, &o.header); err != nil {
		return l.finish(refusal(id, o.confirmed, err))
	}
	return l.finish(ack)
}

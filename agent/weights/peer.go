// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/zeebo/blake3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

const (
	// searchInterval is the time between searches for peers while pieces are needed. Otherwise
	// idleSearchInterval applies.
	searchInterval, idleSearchInterval = time.Second, 10 * time.Second
	// readsPerPeer is the number of concurrent reads from one node, so that its link never idles.
	readsPerPeer = 2
	// maxFailures is how often a node may answer and then send nothing.
	maxFailures = 5
	// failureBackoff is how long such a node is skipped. It exceeds noPeerTimeout, so that waiting
	// reads fail.
	failureBackoff = 4 * noPeerTimeout
	// answerTimeout limits the wait for a node's file list.
	answerTimeout = 10 * time.Second
)

// errCorrupt drops a node whose data does not match its checksums.
var errCorrupt = errors.New("it sent data with the wrong checksum")

// peerState is a node that this Copy reads from.
type peerState struct {
	Peer
	number   int // in the scheduler
	serving  bool
	keys     []transport.RemoteKey
	met      time.Time
	received int64 // bytes
	hasRead  bool  // It has sent at least a part of a piece.
	pacer    pacer
	isPaused bool // see pb.ShareResponse.Pause
}

// failureCount counts how often a node answered and then sent nothing.
type failureCount struct {
	times int
	last  time.Time
}

// isBackingOff reports whether the node is currently skipped.
func (v failureCount) isBackingOff() bool {
	return v.times >= maxFailures && time.Since(v.last) < failureBackoff
}

// searchPeers looks for peers until the Copy ends.
func (c *Copy) searchPeers() {
	tick := time.NewTicker(searchInterval)
	defer tick.Stop()
	last := time.Time{}
	for {
		c.mu.Lock()
		wanted := len(c.nodes) == 0 || len(c.scheduler.asked) > 0
		c.mu.Unlock()
		if wanted || time.Since(last) >= idleSearchInterval {
			peers, err := c.want.Peers(c.ctx)
			c.addPeers(peers, err)
			last = time.Now()
		}
		select {
		case <-c.lost:
			last = time.Time{}
		case <-tick.C:
			c.wake() // some wait for time to pass
		case <-c.ctx.Done():
			return
		}
	}
}

// addPeers starts reading from new peers.
func (c *Copy) addPeers(peers []Peer, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil {
		c.why = err
	}
	for _, p := range peers {
		if c.nodes[p.ID] != nil || slices.Contains(c.wrong, p.Name) || c.failures[p.ID].isBackingOff() || c.ctx.Err() != nil {
			continue
		}
		n := &peerState{Peer: p, number: c.met, met: time.Now()}
		n.pacer.isUrgent = c.cfg.Background == nil
		c.met++
		c.nodes[p.ID] = n
		c.wg.Go(func() { c.runPeer(n) })
	}
}

// runPeer reads from a node for as long as it serves the files.
func (c *Copy) runPeer(n *peerState) {
	err := c.share(n)
	if errors.Is(err, errCorrupt) {
		c.reportCorrupt(n)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.nodes, n.ID)
	delete(c.scheduler.ram, n.number)
	c.emitEvent(n, err)
	if c.ctx.Err() != nil {
		return
	}
	if n.hasRead {
		delete(c.failures, n.ID)
	} else if n.serving {
		c.failures[n.ID] = failureCount{c.failures[n.ID].times + 1, time.Now()}
	}
	if errors.Is(err, errCorrupt) {
		c.wrong = append(c.wrong, n.Name)
	} else {
		c.why = fmt.Errorf("node %s: %w", n.Name, err)
		level := slog.LevelDebug // it is asked again and again
		if n.serving {
			level = slog.LevelInfo
		}
		c.cfg.Log.Log(c.ctx, level, "a node cannot send a model's weights now", "node", n.Name, "model", c.want.Name, "reason", err)
	}
	if c.noPeerSince.IsZero() && !slices.ContainsFunc(slices.Collect(maps.Values(c.nodes)), func(o *peerState) bool { return o.serving }) {
		c.noPeerSince = time.Now()
	}
	c.change.Broadcast()
	if errors.Is(err, errCorrupt) { // one that is away is asked again in a while
		select {
		case c.lost <- struct{}{}:
		default:
		}
	}
}

// emitEvent reports the bytes that a node has sent. The caller holds mu.
func (c *Copy) emitEvent(n *peerState, err error) {
	e := event.WeightsCopied{Model: c.want.Name, On: c.cfg.Node, From: n.Name, FromID: string(n.ID), Bytes: uint64(n.received), Seconds: time.Since(n.met).Seconds()}
	if errors.Is(err, errCorrupt) {
		e.Failed = err.Error()
	}
	if n.received > 0 || e.Failed != "" {
		c.cfg.Events.Emit(e)
	}
}

// reportCorrupt asks a node to hash its file again, so that the cluster learns the file's real
// content.
func (c *Copy) reportCorrupt(n *peerState) {
	ctx, end := context.WithTimeout(c.ctx, answerTimeout)
	defer end()
	if conn, err := c.cfg.Transport.Dial(n.Address, n.ID); err == nil {
		if s, err := pb.NewNodeServiceClient(conn).Share(ctx, &pb.ShareRequest{Model: c.want.Model, Sums: c.want.Sums, Wrong: true}); err == nil {
			_, _ = s.Recv() // it has been told
		}
	}
}

// share asks a node for its files and reads from them until it ends the call.
func (c *Copy) share(n *peerState) error {
	ctx, end := context.WithCancelCause(c.ctx)
	defer end(nil)
	defer context.AfterFunc(ctx, c.wake)()
	conn, err := c.cfg.Transport.Dial(n.Address, n.ID)
	if err != nil {
		return err
	}
	answer := time.AfterFunc(answerTimeout, func() { end(errors.New("it does not answer")) })
	defer answer.Stop()
	req := &pb.ShareRequest{Model: c.want.Model, Sums: c.want.Sums, Background: c.cfg.Background != nil}
	stream, err := pb.NewNodeServiceClient(conn).Share(ctx, req)
	if err != nil {
		return reason(ctx, err)
	}
	given, err := stream.Recv()
	if err != nil {
		return reason(ctx, err)
	}
	answer.Stop()
	if err := c.acceptFileList(n, given); err != nil {
		return err
	}
	var wg sync.WaitGroup
	for range readsPerPeer {
		wg.Go(func() {
			if err := c.downloadPieces(ctx, n); err != nil {
				end(err)
			}
		})
	}
	err = reason(ctx, c.followPauses(n, stream))
	end(err)
	wg.Wait()
	return err
}

// followPauses applies a node's further responses, and returns the error that ends the call.
func (c *Copy) followPauses(n *peerState, stream grpc.ServerStreamingClient[pb.ShareResponse]) error {
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		c.mu.Lock()
		n.isPaused = response.GetPause()
		c.change.Broadcast()
		c.mu.Unlock()
	}
}

// reason is why a call ended: the cause of its context, if that has one, or what the
// other end says.
func reason(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	if status.Code(err) == codes.Unavailable {
		return errors.New("it cannot be reached")
	}
	return errors.New(status.Convert(err).Message())
}

func (c *Copy) wake() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.change.Broadcast()
}

// acceptFileList checks and stores a node's description of its files.
func (c *Copy) acceptFileList(n *peerState, given *pb.ShareResponse) error {
	names := make([]string, len(given.Files))
	for i, f := range given.Files {
		key, err := transport.KeyFromProto(f.Key)
		if err != nil {
			return err
		}
		n.keys, names[i] = append(n.keys, key), f.Name
	}
	sums, err := content.DecodeSums(len(names), given.Sizes, given.Digests)
	if err != nil {
		return err
	}
	if sums.ID() != c.want.Sums {
		return errCorrupt
	}
	if names, err = safeNames(names); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.names == nil {
		c.setFiles(names, sums, contentOf(given, sums))
	}
	n.serving, c.noPeerSince = true, time.Time{}
	n.isPaused = given.GetPause()
	if ram := given.InMemory; len(ram) == (len(sums.Pieces)+7)/8 {
		c.scheduler.ram[n.number] = make([]bool, len(sums.Pieces))
		for i := range sums.Pieces {
			c.scheduler.ram[n.number][i] = ram[i/8]>>(i%8)&1 == 1
		}
	}
	c.change.Broadcast()
	return nil
}

// setFiles stores the file list. The caller holds mu.
func (c *Copy) setFiles(names []string, sums *content.Sums, known *content.Content) {
	c.names, c.sums, c.scheduler.tasks = names, sums, make([]task, len(sums.Pieces))
	c.openCache(known)
}

// downloadPieces reads pieces from a node until ctx ends or it fails.
func (c *Copy) downloadPieces(ctx context.Context, n *peerState) error {
	for {
		i, data := c.next(ctx, n)
		if data == nil {
			return nil
		}
		p := &c.sums.Pieces[i]
		err := c.readPiece(ctx, n, i, data)
		if err == nil && blake3.Sum256(data) != p.Digest {
			err = errCorrupt
		}
		c.arrived(i, n, data, err)
		if err != nil {
			return err
		}
	}
}

// partialPiece is the beginning of a piece whose download from a node was interrupted.
type partialPiece struct {
	from  transport.NodeID // Only this node may complete it, so that a wrong checksum has one cause.
	index int
	data  []byte
}

// readPiece reads a piece from a node in paced parts. A piece takes half a minute on a slow link, so an interrupted
// one is resumed. The Share call watches the node's liveness, and ends ctx.
func (c *Copy) readPiece(ctx context.Context, n *peerState, i int, data []byte) error {
	ctx = transport.WithSlowLink(ctx)
	p := &c.sums.Pieces[i]
	resumedAt := copy(data, c.takePartial(n.ID, i))
	at := resumedAt
	var err error
	for at < len(data) {
		part := data[at:min(len(data), at+n.pacer.readBytes())]
		began := time.Now()
		err = c.cfg.Transport.Read(ctx, n.Address, n.ID, n.keys[p.Part], uint64(p.Offset)+uint64(at), part, transport.Immediate{})
		if err != nil {
			break
		}
		n.pacer.observe(len(part), time.Since(began), c.cfg.Background != nil && c.cfg.Background.IsBusy())
		at += len(part)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	n.hasRead = n.hasRead || at > resumedAt
	if err != nil && at > 0 {
		c.partials = append(c.partials[max(0, len(c.partials)-aheadPieces):], partialPiece{n.ID, i, data[:at]})
	}
	return err
}

// takePartial removes and returns the bytes of a piece that a node has already sent, or nil.
func (c *Copy) takePartial(from transport.NodeID, i int) []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	k := slices.IndexFunc(c.partials, func(p partialPiece) bool { return p.from == from && p.index == i })
	if k < 0 {
		return nil
	}
	data := c.partials[k].data
	c.partials = slices.Delete(c.partials, k, k+1)
	return data
}

// next waits for a piece to download from a node and returns a buffer for it. The buffer is nil
// when ctx has ended.
func (c *Copy) next(ctx context.Context, n *peerState) (int, []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for ctx.Err() == nil {
		if n.isPaused && len(c.scheduler.asked) == 0 { // Open waits for the pieces of the header.
			c.change.Wait()
			continue
		}
		i, ok := c.scheduler.take(n.number, time.Since(c.born))
		if !ok {
			c.change.Wait()
			continue
		}
		if c.first.IsZero() {
			c.first = time.Now()
		}
		size := c.sums.Pieces[i].Size
		if c.cached != nil && c.cached.has(i) { // who shares it has brought the piece
			c.scheduler.received(i, n.number)
			c.scheduler.claim(i)
			c.copied += size
			c.change.Broadcast()
			continue
		}
		for k, b := range c.spare {
			if int64(cap(b)) >= size {
				c.spare = slices.Delete(c.spare, k, k+1)
				return i, b[:size]
			}
		}
		return i, make([]byte, size)
	}
	return 0, nil
}

// contentOf returns the content hashes that a node reports.
func contentOf(given *pb.ShareResponse, sums *content.Sums) *content.Content {
	var blocks []content.Block
	for _, b := range given.Blocks {
		if len(b.Digest) != len(content.Digest{}) {
			return nil
		}
		blocks = append(blocks, content.Block{Name: b.Name, Digest: content.Digest(b.Digest)})
	}
	return content.Of(blocks, sums)
}

// openCache opens the entry in the file cache. The caller holds mu.
func (c *Copy) openCache(known *content.Content) {
	if c.cfg.Shelf == nil || c.cfg.Shelf.Limit == 0 {
		return
	}
	if known != nil && known.ID != c.want.Content {
		known = nil
	}
	s, err := c.cfg.Shelf.openEntry(c.want.Model, c.names, c.sums, known)
	if err != nil {
		c.cacheErr = err
		c.cfg.Log.Info("copied weights are not cached on disk", "model", c.want.Name, "reason", err)
		return
	}
	c.cached, c.scheduler.window = s, 0
	for i := range c.scheduler.tasks {
		c.scheduler.tasks[i].there = s.has(i)
	}
}

// arrived stores a downloaded piece, or records the failure.
func (c *Copy) arrived(i int, n *peerState, data []byte, err error) {
	kept := err == nil && c.cached != nil && c.cached.write(i, data)
	c.mu.Lock()
	defer c.mu.Unlock()
	defer c.change.Broadcast()
	if err != nil {
		c.scheduler.failed(i, n.number)
		return
	}
	if !c.scheduler.received(i, n.number) {
		c.spare = append(c.spare, data)
		return
	}
	c.copied += int64(len(data))
	n.received += int64(len(data))
	if kept {
		c.scheduler.claim(i)
		c.spare = append(c.spare, data)
		return
	}
	c.buffers[i] = &pieceBuffer{data: data}
	if c.cached != nil && c.cacheErr == nil {
		c.cacheErr, c.scheduler.window = c.cached.writeError(), aheadPieces
		c.cfg.Log.Warn("the remaining copied weights are not cached on disk", "model", c.want.Name, "reason", c.cacheErr)
	}
}

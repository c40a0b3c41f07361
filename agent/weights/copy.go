// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/source"
	"github.com/distorch/distorch/transport"
)

const (
	// aheadPieces limits the prefetched pieces in memory, of a few megabytes each. usedPieces limits
	// the pieces that stay after a read, because two reads may share one.
	aheadPieces, usedPieces = 8, 4
	// noPeerTimeout is how long a read waits while no node serves the file.
	noPeerTimeout = 15 * time.Second
)

// Transport is what a Copy needs of transport.Host.
type Transport interface {
	Dial(addr string, node transport.NodeID) (*grpc.ClientConn, error)
	Read(ctx context.Context, addr string, peer transport.NodeID, src transport.RemoteKey, off uint64, dst []byte, imm transport.Immediate) error
}

// Peer is a node that has the wanted files.
type Peer struct {
	ID            transport.NodeID
	Name, Address string
}

// Want identifies the checkpoint to read.
type Want struct {
	Model, Name string // its id; its name for people
	Sums        string // of its files
	Content     string // of its files, as records have it
	// Peers are the nodes that have them now.
	Peers func(context.Context) ([]Peer, error)
}

// Config of a Copy. Log may be nil.
type Config struct {
	Transport Transport
	Shelf     *Shelf      // the file cache; may be nil
	Node      nodename.On // this one
	Events    event.Sink
	Log       *slog.Logger
	// Background makes the copy yield to other traffic. With nil, it runs at full speed.
	Background *Background
}

// Background configures a copy that no request waits for.
type Background struct {
	// IsBusy reports whether this node loads a stage or has an open run.
	IsBusy func() bool
}

// Copy is a checkpoint that is read from other nodes.
type Copy struct {
	cfg    Config
	want   Want
	ctx    context.Context // of its calls; ends with the last file
	cancel context.CancelFunc
	detach func() bool
	wg     sync.WaitGroup
	born   time.Time

	mu        sync.Mutex
	change    *sync.Cond
	names     []string // of the files; nil: no node has said yet
	sums      *content.Sums
	scheduler scheduler
	buffers   map[int]*pieceBuffer
	cached    *cacheEntry    // nil without a file cache
	used      []int          // buffers that were read, oldest first
	spare     [][]byte       // memory for pieces
	partials  []partialPiece // the latest few
	open      int            // files, and Open itself
	err       error          // why nothing is read any more
	cacheErr  error          // why not all pieces are cached on disk

	lost        chan struct{} // holds a token when a node was left out
	nodes       map[transport.NodeID]*peerState
	met         int                               // nodes so far
	failures    map[transport.NodeID]failureCount // of nodes that answered but sent nothing
	wrong       []string                          // names of nodes that sent corrupt data
	noPeerSince time.Time                         // zero while a node serves the files
	why         error                             // the last peer's error

	copied, total int64
	first         time.Time // when the first piece was asked for
}

// pieceBuffer is a piece in memory.
type pieceBuffer struct {
	data  []byte
	users int
}

// NobodyError reports that no node serves the files of a model or LoRA.
type NobodyError struct {
	Model string // its id
	Why   error  // may be nil
}

func (e *NobodyError) Error() string {
	const what = "no node can send its weights now"
	if e.Why == nil {
		return what
	}
	return what + ": " + e.Why.Error()
}

func (e *NobodyError) Unwrap() error { return e.Why }

// Open starts reading from other nodes. It waits for the file list from a node, unless the list is
// cached. Until Keep is called, reads end with ctx. The File's path is the name of its first file.
// The Copy ends when the File and all files reopened from it are closed.
func Open(ctx context.Context, cfg Config, want Want) (*Copy, checkpoint.File, error) {
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	now := time.Now()
	c := &Copy{
		cfg: cfg, want: want, born: now, noPeerSince: now, open: 1,
		buffers: map[int]*pieceBuffer{}, lost: make(chan struct{}, 1), failures: map[transport.NodeID]failureCount{}, nodes: map[transport.NodeID]*peerState{}, scheduler: scheduler{window: aheadPieces, ram: map[int][]bool{}},
	}
	c.change = sync.NewCond(&c.mu)
	if cfg.Shelf != nil && cfg.Shelf.Limit != 0 {
		if names, sums, known := cfg.Shelf.readFileList(want.Sums); names != nil {
			c.setFiles(names, sums, known)
		}
		if c.cached == nil { // try again with the file list of a node
			c.names, c.cacheErr = nil, nil
		}
	}
	c.ctx, c.cancel = context.WithCancel(context.WithoutCancel(ctx))
	c.detach = context.AfterFunc(ctx, func() { c.end(context.Cause(ctx)) })
	c.wg.Go(c.searchPeers)
	defer c.close()
	c.mu.Lock()
	for c.names == nil && c.readError() == nil {
		c.change.Wait()
	}
	names, err := c.names, c.readError()
	c.mu.Unlock()
	if names == nil {
		return nil, nil, fmt.Errorf("%s: %w", want.Name, err)
	}
	f, err := checkpoint.OpenBytesFrom(names[0], c.file)
	return c, f, err
}

// Keep detaches reads from the context that was passed to Open.
func (c *Copy) Keep() { c.detach() }

// readError returns why a read cannot continue, or nil. The caller holds mu.
func (c *Copy) readError() error {
	switch {
	case c.err != nil:
		return c.err
	case c.noPeerSince.IsZero() || time.Since(c.noPeerSince) < noPeerTimeout:
		return nil
	case len(c.wrong) > 0:
		return &NobodyError{c.want.Model, fmt.Errorf("%s sent data with the wrong checksum", strings.Join(c.wrong, ", "))}
	}
	return &NobodyError{c.want.Model, c.why}
}

// end has every read fail from now on.
func (c *Copy) end(why error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err == nil {
		c.err = why
	}
	c.change.Broadcast()
}

// file opens one of the files.
func (c *Copy) file(path string) (source.Opened, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	i := slices.Index(c.names, path)
	if i < 0 {
		return nil, fmt.Errorf("%s is none of the files that other nodes have of %s", path, c.want.Name)
	}
	c.open++
	return &part{copy: c, part: i, size: c.sums.Sizes[i]}, nil
}

// close ends the calls with the last file.
func (c *Copy) close() {
	c.mu.Lock()
	c.open--
	last := c.open == 0
	c.mu.Unlock()
	if last {
		c.detach()
		c.end(errors.New("it was closed"))
		c.cancel()
		c.wg.Wait()
		if c.cached != nil {
			if err := c.cached.close(); err != nil {
				c.cfg.Log.Warn("cannot cache the copied weights", "model", c.want.Name, "error", err)
			}
		}
	}
}

// part is one of the files.
type part struct {
	copy *Copy
	part int
	size int64
	once sync.Once
}

func (p *part) Size() int64 { return p.size }

// Close lets the file go.
func (p *part) Close() error {
	p.once.Do(p.copy.close)
	return nil
}

// ReadAt reads from the file and downloads missing pieces.
func (p *part) ReadAt(dst []byte, offset int64) (int, error) {
	n := 0
	for n < len(dst) {
		at := offset + int64(n)
		if at < 0 || at >= p.size {
			return n, io.EOF
		}
		k, err := p.copy.read(dst[n:], p.part, at)
		if n += k; err != nil {
			return n, err
		}
	}
	return n, nil
}

// read copies bytes of one piece.
func (c *Copy) read(dst []byte, part int, offset int64) (int, error) {
	i := c.sums.Find(part, offset)
	p := &c.sums.Pieces[i]
	dst = dst[:min(int64(len(dst)), p.Offset+p.Size-offset)]
	var h *pieceBuffer
	for h == nil {
		if c.cached != nil && c.cached.read(dst, i, offset) {
			return len(dst), nil
		}
		var err error
		if h, err = c.awaitPiece(i); err != nil {
			return 0, fmt.Errorf("%s: %w", c.want.Name, err)
		}
	}
	n := copy(dst, h.data[offset-p.Offset:])
	c.mu.Lock()
	defer c.mu.Unlock()
	if h.users--; h.users == 0 && c.buffers[i] != h {
		c.spare = append(c.spare, h.data)
	}
	return n, nil
}

// awaitPiece waits for a piece and pins it in memory. It returns nil if the piece is in the file
// cache.
func (c *Copy) awaitPiece(i int) (*pieceBuffer, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.buffers[i] == nil && (c.cached == nil || !c.cached.has(i)) {
		c.scheduler.gone(i)
	}
	for c.buffers[i] == nil {
		if c.cached != nil && c.cached.has(i) {
			return nil, nil
		}
		if err := c.readError(); err != nil {
			return nil, err
		}
		c.scheduler.ask(i)
		c.change.Broadcast()
		c.change.Wait()
	}
	h := c.buffers[i]
	h.users++
	c.scheduler.claim(i)
	c.used = append(slices.DeleteFunc(c.used, func(x int) bool { return x == i }), i)
	for len(c.used) > usedPieces {
		c.drop(c.used[0])
		c.used = c.used[1:]
	}
	c.change.Broadcast()
	return h, nil
}

// drop frees a piece's memory. It needs the mutex.
func (c *Copy) drop(i int) {
	if h := c.buffers[i]; h.users == 0 {
		c.spare = append(c.spare, h.data)
	}
	delete(c.buffers, i)
	c.scheduler.gone(i)
}

// Ahead prefetches the given tensors in order, including their quantisation data.
func (c *Copy) Ahead(raw []checkpoint.Tensor) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.plan(func(yield func(int) bool) {
		for _, t := range raw {
			if t.Size == 0 || t.Part >= len(c.sums.Sizes) {
				continue
			}
			end := t.Offset + int64(t.Size)
			for i := c.sums.Find(t.Part, t.Offset); i < len(c.sums.Pieces) && c.sums.Pieces[i].Part == t.Part && c.sums.Pieces[i].Offset < end; i++ {
				if !yield(i) {
					return
				}
			}
		}
	})
}

// plan schedules missing pieces for prefetching. The caller holds mu.
func (c *Copy) plan(pieces iter.Seq[int]) {
	planned := map[int]bool{}
	for _, i := range c.scheduler.ahead {
		planned[i] = true
	}
	for i := range pieces {
		if planned[i] || c.scheduler.tasks[i].there {
			continue
		}
		planned[i] = true
		c.scheduler.ahead = append(c.scheduler.ahead, i)
		c.total += c.sums.Pieces[i].Size
	}
	c.change.Broadcast()
}

// Fetch downloads all files into the file cache and waits for them. They become a local checkpoint
// when the File is closed.
func (c *Copy) Fetch() error {
	all := func(yield func(int) bool) {
		for i := range c.sums.Pieces {
			if !yield(i) {
				return
			}
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.plan(all) // the missing pieces arrive while those of an earlier attempt are verified
	for i := 0; i < len(c.sums.Pieces) && c.cached != nil && c.err == nil; i++ {
		c.mu.Unlock()
		isDamaged := c.cached.has(i) && !c.cached.read(nil, i, c.sums.Pieces[i].Offset)
		c.mu.Lock()
		if isDamaged {
			c.scheduler.gone(i)
		}
	}
	c.plan(all)
	for {
		missing := slices.ContainsFunc(c.scheduler.tasks, func(t task) bool { return !t.there })
		switch err := c.readError(); {
		case c.cached == nil || c.cacheErr != nil:
			return fmt.Errorf("%s cannot be stored on this node: %w", c.want.Name, c.cacheErr)
		case !missing && c.err == nil:
			return nil
		case err != nil:
			return fmt.Errorf("%s: %w", c.want.Name, err)
		}
		c.change.Wait()
	}
}

// Progress is the state of the prefetch that Ahead started.
type Progress struct {
	Copied, Total int64
	From          []string      // names of the nodes that give it now
	Left          time.Duration // by the rate so far; 0: not known yet
	Wrong         []string      // names of nodes that gave other bytes
}

// Progress returns the state of the prefetch.
func (c *Copy) Progress() Progress {
	c.mu.Lock()
	defer c.mu.Unlock()
	p := Progress{Copied: c.copied, Total: max(c.total, c.copied), Wrong: slices.Clone(c.wrong)}
	for _, n := range c.nodes {
		if n.serving {
			p.From = append(p.From, n.Name)
		}
	}
	slices.Sort(p.From)
	if took := time.Since(c.first); !c.first.IsZero() && took > time.Second && p.Copied > 0 {
		p.Left = time.Duration(float64(took) * float64(p.Total-p.Copied) / float64(p.Copied))
	}
	return p
}

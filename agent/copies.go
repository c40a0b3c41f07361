// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"cmp"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/zeebo/blake3"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// copies is what is known of the bytes in this node's files, so that the cluster
// can compare them with others'.
type copies struct {
	dir content.Dir
	log *slog.Logger
	// check is weights.Shelf's; nil: this node keeps no copies of others' files.
	check func(path, model, sums string) error

	mu     sync.Mutex
	files  map[string]*copyState // by path
	wanted map[string]bool       // models that deployments have
	held   int                   // who does not want files to be read now
	free   chan struct{}         // closed when held is 0 again; nil when it is
	wake   chan struct{}         // holds a token when there may be something to read

	damaged []*weights.DamagedError // that nobody has looked after yet
	renewed map[string]time.Time    // when copies were brought anew, by model
}

// copyState is a file as it was when it was looked at. What is known of it is
// replaced with it when it changes.
type copyState struct {
	path, model string
	stamp       checkpoint.Stamp
	mark        string // of the stamp
	known       *content.Content
	sums        string // names those of known; empty: not known
	blocks      []*pb.ContentBlock
	hashed      int64
	problem     string
	read        bool // whole, by this process
	damaged     error
	doubted     time.Time
}

// markOf names a state of a file.
func markOf(s checkpoint.Stamp) string {
	b, err := json.Marshal(s)
	if err != nil {
		return ""
	}
	sum := blake3.Sum256(b)
	return hex.EncodeToString(sum[:8])
}

// look finds out which files are not what they were, and what is kept of them.
func (c *copies) look(l *catalog.Listing) {
	now := make(map[string]*copyState, len(l.Entries))
	for _, e := range l.Entries {
		stamp, err := checkpoint.StampOf(e.Path)
		if err != nil {
			continue // the next look at the folders says so
		}
		c.mu.Lock()
		s := c.files[e.Path]
		c.mu.Unlock()
		if s == nil || !s.stamp.Equal(stamp) || s.model != e.Record.Id {
			s = &copyState{path: e.Path, model: e.Record.Id, stamp: stamp, mark: markOf(stamp)}
			kept, err := c.dir.Load(stamp)
			if err != nil {
				c.log.Warn("what is kept of a file's content cannot be used; the file is read again", "error", err)
			}
			s.learn(kept)
		}
		now[e.Path] = s
	}
	c.mu.Lock()
	c.files = now
	c.mu.Unlock()
	c.poke()
}

func (c *copies) poke() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

// learn needs the lock of copies, once the state is in it.
func (s *copyState) learn(known *content.Content) {
	s.known, s.sums, s.blocks, s.hashed, s.problem = known, "", nil, 0, ""
	if known == nil {
		return
	}
	if known.Sums != nil {
		s.sums = known.Sums.ID()
	}
	for _, b := range known.Blocks {
		s.blocks = append(s.blocks, &pb.ContentBlock{Name: b.Name, Digest: b.Digest[:8]})
	}
}

// tell says in a holder's record what is known of its files: of the first that
// was read whole, and of those that hold something else.
func (c *copies) tell(h *pb.HolderRecord, files []catalog.Entry) {
	all := c.of(files)
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(all) == 0 {
		return
	}
	first := all[max(0, slices.IndexFunc(all, func(s *copyState) bool { return s.known != nil }))]
	h.Path, h.File, h.HashedBytes, h.Problem = naming.Printable(first.path), markOfAll(all), uint64(first.hashed), first.problem
	if first.known == nil {
		return
	}
	h.Content, h.Blocks, h.Sums = first.known.ID, first.blocks, first.sums
	h.Verified = !slices.ContainsFunc(apart(files), func(e catalog.Entry) bool { // of every file, links aside
		s := c.files[e.Path]
		return s != nil && s.known == nil && s.problem == ""
	})
	for _, s := range all {
		if s.known != nil && s.known.ID != first.known.ID && len(h.Others) < maxOthers {
			h.Others = append(h.Others, &pb.HolderCopy{Path: naming.Printable(s.path), Content: s.known.ID, Blocks: s.blocks})
		}
	}
}

// maxOthers bounds what a record says of further files.
const maxOthers = 8

// of is what is known of a model's files.
func (c *copies) of(files []catalog.Entry) (out []*copyState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range files {
		if s := c.files[e.Path]; s != nil {
			out = append(out, s)
		}
	}
	return out
}

// markOfAll names a state of a model's files.
func markOfAll(all []*copyState) string {
	if len(all) == 1 {
		return all[0].mark
	}
	h := blake3.New()
	for _, s := range all {
		_, _ = h.WriteString(s.mark) // a hash takes every write
	}
	return hex.EncodeToString(h.Sum(nil)[:8])
}

// bytesNow are a file's as it was announced.
func (c *copies) bytesNow(path string) fileBytes {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s := c.files[path]; s != nil {
		return fileBytes{s.mark, s.sums}
	}
	return fileBytes{}
}

// holds says whether a file is known to have the content that a plan wants, and
// whether it is known to have another.
func (c *copies) holds(path, want string) (it, other bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.files[path]
	if want == "" || s == nil || s.known == nil {
		return false, false
	}
	return s.known.ID == want, s.known.ID != want
}

// plans takes what is deployed: those files are read first.
func (c *copies) plans(all map[string]*pb.Plan) {
	wanted := map[string]bool{}
	for _, p := range all {
		wanted[p.Model] = true
		for _, l := range p.Loras {
			wanted[l.Id] = true
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wanted = wanted
}

// next is a file to read: one that is deployed, then the smallest; nil when all
// are read.
func (c *copies) next() *copyState {
	c.mu.Lock()
	defer c.mu.Unlock()
	var best *copyState
	before := func(a, b *copyState) int {
		if c.wanted[a.model] != c.wanted[b.model] {
			if c.wanted[a.model] {
				return -1
			}
			return 1
		}
		return cmp.Or(cmp.Compare(a.stamp.Bytes(), b.stamp.Bytes()), cmp.Compare(a.path, b.path))
	}
	for _, s := range c.files {
		todo := s.known == nil || s.sums == "" && !s.read // versions before kept no sums
		if todo && s.problem == "" && (best == nil || before(s, best) < 0) {
			best = s
		}
	}
	return best
}

// hold keeps files from being read in the background until it is released.
func (c *copies) hold() (release func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.held++; c.held == 1 {
		c.free = make(chan struct{})
	}
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.held--; c.held == 0 {
			close(c.free)
			c.free = nil
		}
	}
}

// busy is closed when files may be read again; nil when they may now.
func (c *copies) busy() <-chan struct{} {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.free
}

// read reads a file whole and keeps what it finds. What went wrong is said of
// the file, too.
func (c *copies) read(ctx context.Context, s *copyState, o content.Options) (*content.Content, error) {
	tell := o.Progress
	o.Progress = func(done, total int64) {
		c.mu.Lock()
		s.hashed = done
		c.mu.Unlock()
		if tell != nil {
			tell(done, total)
		}
	}
	known, stamp, err := content.Hash(ctx, s.path, o)
	if err == nil && !stamp.Equal(s.stamp) {
		err = &checkpoint.ChangedError{Path: s.path, What: "it was written to"}
	}
	if err == nil && known.Sums != nil {
		err = c.compare(s.path, "", known.Sums.ID())
	}
	c.mu.Lock()
	if _, damaged := errors.AsType[*weights.DamagedError](err); damaged {
		s.damaged = err
	} else if err != nil && s.damaged != nil {
		err = s.damaged // somebody else has found it, and the file has gone
	}
	switch {
	case err == nil:
		s.learn(known)
		s.read = true
	case ctx.Err() != nil:
		s.hashed = 0
		if s.known == nil { // whoever gave up leaves it to the background
			defer c.poke()
		}
	default:
		s.learn(nil)
		s.problem = err.Error()
	}
	c.mu.Unlock()
	if err != nil {
		return nil, err
	}
	if err := c.dir.Save(stamp, known); err != nil {
		c.log.Warn("what a file holds is not kept; it is read again after the next start", "error", err)
	}
	return known, nil
}

const (
	// smallFile and smallFiles are what is read before a node is announced: it
	// takes a moment, and a cluster of small models never has files that are not
	// compared.
	smallFile, smallFiles = 64 << 20, 256 << 20
	// crumb is how long a node that never rests keeps the next piece of a file
	// waiting.
	crumb = time.Second
)

// readSmall reads small files at once.
func (c *copies) readSmall(ctx context.Context) error {
	left := int64(smallFiles)
	for s := c.next(); s != nil && s.stamp.Bytes() <= min(smallFile, left); s = c.next() {
		left -= s.stamp.Bytes()
		if _, err := c.read(ctx, s, content.Options{Foreground: true}); ctx.Err() != nil {
			return context.Cause(ctx)
		} else if err != nil {
			c.log.Warn("file not read", "path", s.path, "error", err)
		}
	}
	return nil
}

// compareFiles reads every file whole, once and at the lowest priority, and tells
// the cluster what it holds, until ctx ends.
func (a *Agent) compareFiles(ctx context.Context) error {
	for {
		if d := a.copies.spoilt(); d != nil {
			a.renew(ctx, d)
			continue
		}
		s := a.copies.next()
		if s == nil {
			select {
			case <-a.copies.wake:
				continue
			case <-ctx.Done():
				return nil
			}
		}
		began := time.Now()
		known, err := a.copies.read(ctx, s, content.Options{Wait: a.idle})
		if ctx.Err() != nil {
			return nil
		}
		if _, damaged := errors.AsType[*weights.DamagedError](err); damaged {
			continue
		}
		if err != nil {
			a.log.Warn("file not read whole; its copies cannot be compared", "path", s.path, "error", err)
		} else {
			a.log.Log(ctx, fileLogLevel(a.folders.Listing()), "file read whole", "path", s.path, "content", known.ID, "seconds", time.Since(began).Seconds())
		}
		// Among many files, the next look announces the small, unused ones together.
		if !hasManyFiles(a.folders.Listing()) || s.stamp.Bytes() >= catalog.LargeBytes || a.copies.isWanted(s.model) {
			a.tellCopies(ctx, s.model)
		}
	}
}

// idle waits while stages load or compute, devices are measured or an operator
// has files read. Now and then it lets a piece through, so that a node that never
// rests comes to an end too.
func (a *Agent) idle(ctx context.Context) error {
	late := time.After(crumb)
	for {
		held := a.copies.busy()
		working, rested := a.serve.Working()
		switch {
		case held != nil:
			select {
			case <-held:
				continue
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		case !working:
			return nil
		}
		select {
		case <-rested:
		case <-late:
			return nil
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// tellCopies renews this node's record of a model after more became known of its files.
func (a *Agent) tellCopies(ctx context.Context, model string) {
	a.folders.mu.Lock()
	defer a.folders.mu.Unlock()
	var files []catalog.Entry
	for _, e := range a.folders.Listing().Entries {
		if e.Record.Id == model {
			files = append(files, e)
		}
	}
	if a.folders.told[model] == nil || len(files) == 0 { // the next look announces or withdraws it
		return
	}
	if _, err := a.announceModels(ctx, map[string][]catalog.Entry{model: files}); err != nil && ctx.Err() == nil {
		a.log.Warn("files' contents not told; they are with the next look at the folders", "error", err)
	}
}

// fileError is a file that changed under a stage.
type fileError struct {
	err  error
	file string // its mark before
}

func (e *fileError) Error() string { return e.err.Error() }
func (e *fileError) Unwrap() error { return e.err }

// changedFile is err with the file's state if it is about a change of the file.
func changedFile(err error, file string) error {
	if _, ok := errors.AsType[*checkpoint.ChangedError](err); ok && file != "" {
		return &fileError{err, file}
	}
	return err
}

// readFiles are what the stages of this node's plans read, by deployment.
type readFiles struct {
	mu     sync.Mutex
	of     map[string]readFile
	broken []string // paths that a stage found changed
}

type readFile struct {
	epoch uint64
	mark  string
	sums  string // of the model's file; empty: not known
	stamp checkpoint.Stamp
}

// opened says which files a plan's stages were loaded from.
func (r *readFiles) opened(p *pb.Plan, mark, sums string, stamp checkpoint.Stamp) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.of == nil {
		r.of = map[string]readFile{}
	}
	r.of[p.Deployment] = readFile{p.Epoch, mark, sums, stamp}
}

// version returns the mark and the sums of the file that a plan's stages were loaded from.
func (r *readFiles) version(p *pb.Plan) (mark, sums string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if f := r.of[p.Deployment]; f.epoch == p.Epoch {
		return f.mark, f.sums
	}
	return "", ""
}

// found says that a stage found a file changed.
func (r *readFiles) found(path string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !slices.Contains(r.broken, path) {
		r.broken = append(r.broken, path)
	}
}

// lost says why a plan's stages cannot go on reading their files.
func (r *readFiles) lost(p *pb.Plan) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	f, ok := r.of[p.Deployment]
	if !ok || f.epoch != p.Epoch || !slices.ContainsFunc(f.stamp, func(s checkpoint.FileStamp) bool { return slices.Contains(r.broken, s.Path) }) {
		return nil
	}
	return changedFile(f.stamp.Check(), f.mark)
}

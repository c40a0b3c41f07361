// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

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

// hashIndex holds the content hashes of this node's files, which the cluster uses to compare
// copies of a model.
type hashIndex struct {
	dir content.Dir
	log *slog.Logger
	// check is weights.Shelf.Check. It is nil if this node has no file cache.
	check func(path, model, sums string) error
	// pauses counts the callers that have paused background hashing.
	pauses activity

	mu    sync.Mutex
	files map[string]*fileState // by path
	wake  chan struct{}         // holds a token when a file may need hashing

	uses        map[string]fileUse // by model or LoRA
	planUpdates int                // calls of setPlans
	pins        map[string]int     // the number of guest children that use a model or LoRA

	damaged  []*weights.DamagedError // cached copies that wait for repair
	repaired map[string]time.Time    // time of the last repair, by model
}

// fileState describes one version of a file. It is replaced when the file changes.
type fileState struct {
	path, model string
	stamp       checkpoint.Stamp
	mark        string // hash of the stamp
	known       *content.Content
	sums        string // id of the chunk checksums in known; empty if unknown
	blocks      []*pb.ContentBlock
	hashed      int64
	problem     string
	read        bool // this process has hashed the whole file
	damaged     error
	rehashed    time.Time // when a peer's report last caused a rehash
	onDemand    bool      // see catalog.Entry.HashOnDemand
	requested   bool      // a client has asked for the file's header
	wasActive   bool      // its hashing began while a plan used it
	isAwaited   bool      // a job waits for its digest

	partial content.Partial // owned by HashFiles
}

// markOf returns a short identifier of a file's version.
func markOf(s checkpoint.Stamp) string {
	b, err := json.Marshal(s)
	if err != nil {
		return ""
	}
	sum := blake3.Sum256(b)
	return hex.EncodeToString(sum[:8])
}

// update synchronises the index with a listing. For a new or changed file it loads the cached
// hashes.
func (c *hashIndex) update(l *catalog.Listing) {
	now := make(map[string]*fileState, len(l.Entries))
	for _, e := range l.Entries {
		stamp, err := checkpoint.StampOf(e.Path)
		if err != nil {
			continue // the next look at the folders says so
		}
		c.mu.Lock()
		s := c.files[e.Path]
		c.mu.Unlock()
		if s == nil || !s.stamp.Equal(stamp) || s.model != e.Record.Id {
			s = &fileState{path: e.Path, model: e.Record.Id, stamp: stamp, mark: markOf(stamp)}
			kept, err := c.dir.Load(stamp)
			if err != nil {
				c.log.Warn("cannot use a file's cached hashes; hashing it again", "error", err)
			}
			s.setContent(kept)
		}
		now[e.Path] = s
		c.mu.Lock()
		s.onDemand = e.HashOnDemand
		c.mu.Unlock()
	}
	c.mu.Lock()
	c.files = now
	c.mu.Unlock()
	c.signal()
}

func (c *hashIndex) signal() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

// setContent stores a file's hashes, or clears them for nil. Once s is in the index, the caller
// holds hashIndex.mu.
func (s *fileState) setContent(known *content.Content) {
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

// describe fills a holder record from the first fully hashed file, and lists the files whose
// content differs from it.
func (c *hashIndex) describe(h *pb.HolderRecord, files []catalog.Entry) {
	all := c.statesOf(files)
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(all) == 0 {
		return
	}
	first := all[max(0, slices.IndexFunc(all, func(s *fileState) bool { return s.known != nil }))]
	h.Path, h.File, h.HashedBytes, h.Problem = naming.Printable(first.path), markOfAll(all), uint64(first.hashed), first.problem
	if first.known == nil {
		return
	}
	h.Content, h.Blocks, h.Sums = first.known.ID, first.blocks, first.sums
	h.Verified = !slices.ContainsFunc(distinctFiles(files), func(e catalog.Entry) bool { // of every file, links aside
		s := c.files[e.Path]
		return s != nil && s.known == nil && s.problem == ""
	})
	for _, s := range all {
		if s.known != nil && s.known.ID != first.known.ID && len(h.Others) < maxOthers {
			h.Others = append(h.Others, &pb.HolderCopy{Path: naming.Printable(s.path), Content: s.known.ID, Blocks: s.blocks})
		}
	}
}

// maxOthers limits the differing files that a holder record lists.
const maxOthers = 8

// statesOf returns the states of those files that are in the index.
func (c *hashIndex) statesOf(files []catalog.Entry) (out []*fileState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range files {
		if s := c.files[e.Path]; s != nil {
			out = append(out, s)
		}
	}
	return out
}

// markOfAll returns an identifier of the versions of all files of a model.
func markOfAll(all []*fileState) string {
	if len(all) == 1 {
		return all[0].mark
	}
	h := blake3.New()
	for _, s := range all {
		_, _ = h.WriteString(s.mark) // a hash takes every write
	}
	return hex.EncodeToString(h.Sum(nil)[:8])
}

// version returns the announced version of a file.
func (c *hashIndex) version(path string) Version {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s := c.files[path]; s != nil {
		return Version{s.mark, s.sums}
	}
	return Version{}
}

// matches reports whether a file is known to have the wanted content, and whether it is known to
// have other content.
func (c *hashIndex) matches(path, want string) (it, other bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.files[path]
	if want == "" || s == nil || s.known == nil {
		return false, false
	}
	return s.known.ID == want, s.known.ID != want
}

// next returns the next file to hash: the most urgent, and then the smallest. It returns nil when
// none is left.
func (c *hashIndex) next() *fileState {
	c.mu.Lock()
	defer c.mu.Unlock()
	var best *fileState
	before := func(a, b *fileState) int {
		return cmp.Or(compareUses(c.priorityOf(a), c.priorityOf(b)), cmp.Compare(a.stamp.Bytes(), b.stamp.Bytes()), cmp.Compare(a.path, b.path))
	}
	for _, s := range c.files {
		needsHash := s.known == nil || s.sums == "" && !s.read // The cached chunk checksums may be missing or damaged.
		if needsHash && s.problem == "" && (!s.onDemand || c.priorityOf(s).urgency > unused) && (best == nil || before(s, best) < 0) {
			best = s
		}
	}
	return best
}

// hashFile hashes a whole file and caches the result. It also records an error in the file's
// state.
func (c *hashIndex) hashFile(ctx context.Context, s *fileState, o content.Options) (*content.Content, error) {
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
		err = c.checkCached(s.path, "", known.Sums.ID())
	}
	c.mu.Lock()
	if _, damaged := errors.AsType[*weights.DamagedError](err); damaged {
		s.damaged = err
	} else if err != nil && s.damaged != nil {
		err = s.damaged // somebody else has found it, and the file has gone
	}
	switch {
	case err == nil:
		s.setContent(known)
		s.read = true
	case ctx.Err() != nil, errors.Is(err, errNowActive):
		s.hashed = 0
		if s.known == nil { // whoever gave up leaves it to the background
			defer c.signal()
		}
	default:
		s.setContent(nil)
		s.problem = err.Error()
	}
	c.mu.Unlock()
	if err != nil {
		return nil, err
	}
	if err := c.dir.Save(stamp, known); err != nil {
		c.log.Warn("cannot cache a file's hashes; it is hashed again after the next start", "error", err)
	}
	return known, nil
}

const (
	// smallFile and smallFiles limit the bytes that are hashed before the node registers, for each
	// file and in total. In a cluster of small models, all copies are then compared from the start.
	smallFile, smallFiles = 64 << 20, 256 << 20
	// maxHashDelay is the longest that a busy node delays the next chunk of a file.
	maxHashDelay = time.Second
)

// hashSmallFiles hashes the small files in the foreground.
func (c *hashIndex) hashSmallFiles(ctx context.Context) error {
	left := int64(smallFiles)
	for s := c.next(); s != nil && s.stamp.Bytes() <= min(smallFile, left); s = c.next() {
		left -= s.stamp.Bytes()
		if _, err := c.hashFile(ctx, s, content.Options{Foreground: true}); ctx.Err() != nil {
			return context.Cause(ctx)
		} else if err != nil {
			c.log.Warn("cannot hash a file", "path", s.path, "error", err)
		}
	}
	return nil
}

// announceHashes rewrites this node's record of a model after its hashes have changed.
func (m *Manager) announceHashes(ctx context.Context, model string) {
	m.folders.mu.Lock()
	defer m.folders.mu.Unlock()
	var files []catalog.Entry
	for _, e := range m.folders.Listing().Entries {
		if e.Record.Id == model {
			files = append(files, e)
		}
	}
	if m.folders.announced[model] == nil || len(files) == 0 { // the next look announces or withdraws it
		return
	}
	if _, err := m.announceModels(ctx, map[string][]catalog.Entry{model: files}); err != nil && ctx.Err() == nil {
		m.log.Warn("cannot announce file hashes; retrying with the next scan", "error", err)
	}
}

// find returns the file with the given checksums.
func (c *hashIndex) find(model, sums string) (string, *content.Content, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.files {
		if s.model == model && s.sums == sums && sums != "" {
			return s.path, s.known, true
		}
	}
	return "", nil, false
}

// rehashInterval limits how often a peer's report causes a file to be hashed again. Otherwise a
// faulty peer could keep the file from ever being served.
const rehashInterval = time.Hour

// invalidate discards the hashes of a file after a peer received other bytes, so that it is hashed
// again. It returns the file's path, or an empty string if nothing was discarded.
func (c *hashIndex) invalidate(model, sums string) (path string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.files {
		if s.model == model && s.sums == sums && sums != "" && (s.rehashed.IsZero() || time.Since(s.rehashed) >= rehashInterval) {
			s.rehashed = time.Now()
			s.setContent(nil)
			c.signal()
			return naming.Printable(s.path)
		}
	}
	return ""
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Jobs name a file by its digest, which is the id of its chunk checksums. Unlike the content id, that covers
// every byte, including the header.

// Identify describes files of this node's model folders as they are now, and has them hashed next. It compares the
// paths only as text, so a client cannot make the node open any other path.
func (m *Manager) Identify(ctx context.Context, files []*pb.LocalFile) []*pb.IdentifiedFile {
	var outdated []string
	for _, f := range files {
		if s := m.findByPath(f); s == nil || !s.isCurrent() {
			outdated = append(outdated, f.GetPath())
		}
	}
	m.rescanFor(ctx, outdated)
	out := make([]*pb.IdentifiedFile, len(files))
	for i, f := range files {
		out[i] = m.identify(f)
	}
	return out
}

// rescanFor scans the folders if there are names. The scan is announced even if ctx ends.
func (m *Manager) rescanFor(ctx context.Context, names []string) {
	if len(names) == 0 {
		return
	}
	if err := m.rescan(context.WithoutCancel(ctx), time.Now(), names...); err != nil {
		m.log.Warn("cannot scan the model folders", "error", err)
	}
}

func (m *Manager) identify(f *pb.LocalFile) *pb.IdentifiedFile {
	s := m.findByPath(f)
	if s == nil {
		for _, skipped := range m.folders.Listing().Skipped {
			if hasPath(f, skipped.Path) && skipped.Growing {
				return &pb.IdentifiedFile{}
			} else if hasPath(f, skipped.Path) {
				return &pb.IdentifiedFile{Problem: naming.Printable(skipped.Reason())}
			}
		}
		return &pb.IdentifiedFile{IsUnlisted: true}
	}
	if !s.isCurrent() {
		return &pb.IdentifiedFile{}
	}
	digest, err := m.hashes.awaitDigest(s)
	if err != nil {
		return &pb.IdentifiedFile{Problem: naming.Printable(err.Error())}
	}
	return &pb.IdentifiedFile{
		Model: s.model, Digest: digest, Bytes: uint64(s.stamp[0].Bytes), ModifiedUnixNanos: s.stamp[0].Modified,
	}
}

// findByPath returns the state of a listed file, or nil.
func (m *Manager) findByPath(f *pb.LocalFile) *fileState {
	for _, e := range m.folders.Listing().Entries {
		if hasPath(f, e.Path) || hasPath(f, e.Real) {
			m.hashes.mu.Lock()
			defer m.hashes.mu.Unlock()
			return m.hashes.files[e.Path]
		}
	}
	return nil
}

func hasPath(f *pb.LocalFile, path string) bool {
	isSame := func(other string) bool {
		return other == path || runtime.GOOS == "windows" && strings.EqualFold(other, path)
	}
	return path != "" && (isSame(f.GetPath()) || isSame(f.GetRealPath()))
}

// Check reports for each file whether Pins.Find would return it. Files that may turn out to be it are hashed next.
func (m *Manager) Check(ctx context.Context, files []*pb.IdentifiedFile) []pb.CheckFilesResponse_State {
	out := make([]pb.CheckFilesResponse_State, len(files))
	for i, f := range files {
		isSameModel := func(s *fileState) bool { return s.model == f.GetModel() }
		var outdated []string
		for _, s := range m.hashes.selectFiles(isSameModel) {
			if !s.isCurrent() {
				outdated = append(outdated, s.path)
			}
		}
		m.rescanFor(ctx, outdated)
		out[i] = m.compare(m.hashes.selectFiles(isSameModel), f.GetDigest())
	}
	return out
}

// compare returns whether one of a model's files has a digest.
func (m *Manager) compare(files []*fileState, wanted string) (state pb.CheckFilesResponse_State) {
	for _, s := range files {
		digest, err := m.hashes.awaitDigest(s)
		switch {
		case !s.isCurrent() || err == nil && (digest == "" || wanted == ""):
			state = pb.CheckFilesResponse_HASHING
		case err == nil && digest == wanted:
			m.markUsed(s.path)
			return pb.CheckFilesResponse_PRESENT
		case state == pb.CheckFilesResponse_MISSING && (err != nil || !m.cfg.Cache.Holds(s.path)):
			state = pb.CheckFilesResponse_DIFFERS // An outdated copy is replaced instead.
		}
	}
	return state
}

func (m *Manager) markUsed(path string) {
	if m.cfg.Cache != nil {
		m.cfg.Cache.Use(path)
	}
}

// selectFiles returns the states that match, sorted by path. isMatch is called under mu.
func (c *hashIndex) selectFiles(isMatch func(*fileState) bool) (out []*fileState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.files {
		if isMatch(s) {
			out = append(out, s)
		}
	}
	slices.SortFunc(out, func(a, b *fileState) int { return strings.Compare(a.path, b.path) })
	return out
}

// awaitDigest returns a file's digest, or "" and has the file hashed at once. The error says why ComfyUI cannot load it.
func (c *hashIndex) awaitDigest(s *fileState) (string, error) {
	if err := s.checkLoadable(); err != nil {
		return "", err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case s.problem != "":
		return "", errors.New(s.problem)
	case s.sums == "" && s.known != nil && s.read:
		return "", errors.New("its tensors overlap, so it cannot be copied; save it again")
	case s.sums == "" && !s.isAwaited:
		s.isAwaited = true
		c.signal()
	}
	return s.sums, nil
}

// isCurrent reports whether the file on disk is still the version that s describes.
func (s *fileState) isCurrent() bool {
	stamp, err := checkpoint.StampOf(s.path)
	return err == nil && stamp.Equal(s.stamp)
}

// checkLoadable returns an error unless the file is whole and has the ending of its format. The catalog has parsed it
// as safetensors or GGUF. ComfyUI chooses its reader by the ending, and falls back to the one for pickles.
func (s *fileState) checkLoadable() error {
	if len(s.stamp) != 1 {
		return errors.New("it has several parts; merge them into one file")
	}
	f, err := os.Open(s.path)
	if err != nil {
		return err
	}
	defer f.Close()
	var magic [4]byte
	if _, err := io.ReadFull(f, magic[:]); err != nil {
		return err
	}
	if !checkpoint.IsCheckpointName(s.path) || strings.EqualFold(filepath.Ext(s.path), ".gguf") != (string(magic[:]) == "GGUF") {
		return errors.New("its ending does not match its format; rename it")
	}
	return nil
}

// Pins finds files by their digests, and keeps them in the file cache until Release. One goroutine may use it.
type Pins struct {
	manager *Manager
	models  map[string]bool
}

// NewPins returns a set without files.
func (m *Manager) NewPins() *Pins { return &Pins{manager: m, models: map[string]bool{}} }

// Find returns the absolute paths of the digests whose files are here, and unchanged since they were hashed. A
// digest may also be an id from ListOffered.
func (p *Pins) Find(digests []string) map[string]string {
	paths := p.manager.findOffered(digests)
	hashes := &p.manager.hashes
	for _, digest := range digests {
		for _, s := range hashes.selectFiles(func(s *fileState) bool { return digest != "" && s.sums == digest }) {
			if !p.models[s.model] { // The pin comes first, so that no eviction follows the check.
				p.models[s.model] = true
				hashes.addPins(s.model, 1)
			}
			if path, err := filepath.Abs(s.path); err == nil && s.isCurrent() && s.checkLoadable() == nil {
				p.manager.markUsed(s.path)
				paths[digest] = path
				break
			}
		}
	}
	return paths
}

// Release allows the eviction of the files that Find has returned.
func (p *Pins) Release() {
	for model := range p.models {
		p.manager.hashes.addPins(model, -1)
	}
	clear(p.models)
}

func (c *hashIndex) addPins(model string, count int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.pins == nil {
		c.pins = map[string]int{}
	}
	if c.pins[model] += count; c.pins[model] == 0 {
		delete(c.pins, model)
	}
}

// isInUse reports whether a stage or a guest child on this node uses a model.
func (c *hashIndex) isInUse(model string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.uses[model].isLocal || c.pins[model] > 0
}

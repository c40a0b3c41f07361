// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path"
	"path/filepath"
	"strconv"
	"strings"
	"sync"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/internal/filecache"
)

// Kinds of files, as ComfyUI names its folders.
const (
	kindInput  = "input"
	kindOutput = "output"
	kindTemp   = "temp"
)

const (
	maxDepth    = 16
	maxCounters = 100_000
)

// file names one file of a ComfyUI: type, subfolder (with slashes) and filename.
type file = comfy.FileRef

func nameOf(f file) string { return path.Join(f.Type, f.Subfolder, f.Name) }

// valid refuses what would leave the folder, on any system.
func valid(f file) error {
	bad := func() error {
		return fmt.Errorf("%w: type %.20q, subfolder %.80q, filename %.80q", comfy.ErrBadFile, f.Type, f.Subfolder, f.Name)
	}
	if f.Type != kindInput && f.Type != kindOutput && f.Type != kindTemp {
		return bad()
	}
	var parts []string
	if f.Subfolder != "" {
		parts = strings.Split(f.Subfolder, "/")
	}
	parts = append(parts, f.Name)
	if len(parts) > maxDepth || len(f.Subfolder)+len(f.Name) > maxNameLen {
		return bad()
	}
	for _, p := range parts {
		if p == "" || p == "." || p == ".." || len(p) > 240 || strings.HasSuffix(p, partial) || strings.ContainsFunc(p, func(r rune) bool {
			return r < ' ' || r == 0x7f || strings.ContainsRune(`/\:*?"<>|`, r)
		}) || !filepath.IsLocal(p) {
			return bad()
		}
	}
	return nil
}

// partial ends the name of a file that is being written.
const partial = ".distorch-part"

// fileStore stores files under ComfyUI's own names in a file cache, and assigns unique names to new files.
type fileStore struct {
	cache *filecache.Cache
	limit int64 // in bytes

	mu       sync.Mutex
	taken    map[file]bool  // names reserved for files that are not stored yet
	counters map[string]int // last number assigned, by kind, folder and prefix
}

// openFileStore opens the files of an earlier process, except the temporary ones, which it removes.
func openFileStore(dir string, limit int64) (*fileStore, error) {
	if err := os.RemoveAll(filepath.Join(dir, kindTemp)); err != nil {
		return nil, fmt.Errorf("clear temporary files: %w", err)
	}
	for _, kind := range []string{kindInput, kindOutput, kindTemp} {
		if err := os.MkdirAll(filepath.Join(dir, kind), 0o700); err != nil {
			return nil, fmt.Errorf("create the folder for ComfyUI's files: %w", err)
		}
	}
	s := &fileStore{limit: limit, taken: map[file]bool{}, counters: map[string]int{}}
	var err error
	s.cache, err = filecache.Open(filecache.Config{Dir: dir, Limit: limit, Temp: "*" + partial, Owns: func(name string) bool {
		kind, rest, _ := strings.Cut(name, "/")
		folder, base := path.Split(rest)
		f := file{Type: kind, Subfolder: strings.TrimSuffix(folder, "/"), Name: base}
		if strings.HasSuffix(name, "/") {
			return kind == kindInput || kind == kindOutput
		}
		s.count(f)
		return valid(f) == nil
	}})
	if err != nil {
		return nil, fmt.Errorf("open the folder for ComfyUI's files: %w", err)
	}
	return s, nil
}

// withCopyNumber turns a.png into "a (n).png".
func withCopyNumber(name string, n int) string {
	stem, ext := splitExtension(name)
	return fmt.Sprintf("%s (%d)%s", stem, n, ext)
}

func splitExtension(name string) (stem, ext string) {
	if i := strings.LastIndexByte(name, '.'); i > 0 {
		return name[:i], name[i:]
	}
	return name, ""
}

// numbered splits golden/a_00012_.png into a_, 12 and _.png.
func numbered(name string) (before string, n int, after string, ok bool) {
	stem, ext := splitExtension(name)
	tail := ""
	if strings.HasSuffix(stem, "_") {
		stem, tail = stem[:len(stem)-1], "_"
	}
	i := len(stem)
	for i > 0 && stem[i-1] >= '0' && stem[i-1] <= '9' {
		i--
	}
	if len(stem)-i != 5 || i == 0 || stem[i-1] != '_' {
		return "", 0, "", false
	}
	n, err := strconv.Atoi(stem[i:])
	return stem[:i], n, tail + ext, err == nil
}

func counter(f file, before string) string { return f.Type + "/" + f.Subfolder + "/" + before }

// count makes later names have higher numbers.
func (s *fileStore) count(f file) {
	if before, n, _, ok := numbered(f.Name); ok {
		key := counter(f, before)
		if len(s.counters) >= maxCounters {
			clear(s.counters) // free names are still looked for in the store
		}
		s.counters[key] = max(s.counters[key], n)
	}
}

// claim gives a file a name that no other has: its own if that is free, else
// ComfyUI's next number, or a number in parentheses.
func (s *fileStore) claim(f file) (file, error) {
	if err := valid(f); err != nil {
		return file{}, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	wanted := f
	before, n, after, ok := numbered(f.Name)
	if ok {
		n = max(n, s.counters[counter(f, before)]+1)
		f.Name = fmt.Sprintf("%s%05d%s", before, n, after)
	}
	for i := 1; s.taken[f] || s.has(f); i++ {
		if ok {
			n++
			f.Name = fmt.Sprintf("%s%05d%s", before, n, after)
			continue
		}
		f.Name = withCopyNumber(wanted.Name, i)
	}
	s.count(f)
	s.taken[f] = true
	return f, nil
}

// release gives a claimed name back that no file came for.
func (s *fileStore) release(f file) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.taken, f)
}

var errTooLarge = errors.New("larger than the storage limit for all ComfyUI files")

// put stores a file under a name that was claimed or is to be overwritten.
func (s *fileStore) put(f file, content io.Reader) error {
	if err := valid(f); err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(s.cache.Path(nameOf(f))), 0o700); err != nil {
		return err
	}
	err := s.cache.Put(nameOf(f), 0, func(w io.Writer) error {
		_, err := io.Copy(w, io.LimitReader(content, s.limit+1))
		return err
	}, func(_ *os.File, bytes int64, _ string) error {
		if bytes > s.limit {
			return fmt.Errorf("%s is %w: %d bytes (comfy.storage)", nameOf(f), errTooLarge, s.limit)
		}
		return nil
	})
	if err == nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.taken, f)
		s.count(f)
	}
	return err
}

// has reports whether a file is stored. An invalid name is never stored, whatever it resolves to.
func (s *fileStore) has(f file) bool { return valid(f) == nil && s.cache.Has(nameOf(f)) }

// open opens a file and marks it as used. It returns fs.ErrNotExist if the file is not stored.
func (s *fileStore) open(f file) (*os.File, error) {
	if err := valid(f); err != nil {
		return nil, err
	}
	s.cache.Use(nameOf(f), math.MaxInt64) // the modification time stays that of the write
	return s.cache.Open(nameOf(f))
}

// sum returns the SHA-256 of a file with a valid name, in hexadecimal.
func (s *fileStore) sum(f file) (string, error) { return s.cache.Digest(nameOf(f)) }

// keep takes an upload: a file of the same name and content is used again, one of
// other content gets a number, unless it is to be written over.
func (s *fileStore) keep(f file, overwrite bool, content io.ReadSeeker) (file, error) {
	if err := valid(f); err != nil {
		return file{}, err
	}
	if !overwrite {
		h := sha256.New()
		if _, err := io.Copy(h, content); err != nil {
			return file{}, err
		}
		if _, err := content.Seek(0, io.SeekStart); err != nil {
			return file{}, err
		}
		wanted := f
		for i := 1; !s.take(f); i++ {
			sum, err := s.sum(f)
			if err == nil && sum == hex.EncodeToString(h.Sum(nil)) {
				return f, nil
			}
			f.Name = withCopyNumber(wanted.Name, i)
		}
	}
	err := s.put(f, content)
	if err != nil {
		s.release(f)
	}
	return f, err
}

// take claims a name that nobody has; it says whether it did.
func (s *fileStore) take(f file) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.taken[f] || s.has(f) {
		return false
	}
	s.taken[f] = true
	return true
}

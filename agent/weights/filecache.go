// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/zeebo/blake3"

	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/model/checkpoint"
)

const (
	// partialSuffix marks an incomplete file, so that it does not look like a checkpoint.
	partialSuffix = ".copying"
	// manifestName is the file that lists the downloaded pieces.
	manifestName = "pieces.json"
	// flushInterval is how often the pieces are synced and the manifest is written during a download.
	flushInterval = 2 * time.Second
	// reserveBytes is the disk space that is checked at one time.
	reserveBytes = 256 << 20
	// dirNameDigits is the length of the checksum prefix that names a copy's folder.
	dirNameDigits = 32
)

// Shelf is the file cache for checkpoints downloaded from other nodes. A complete copy is an
// ordinary checkpoint.
type Shelf struct {
	Dir   string
	Limit int64 // of all copies together
	// Free returns the free disk space. Nil or an error means unknown.
	Free func(dir string) (int64, error)
	// MinFree returns the bytes that copies must leave free on the disk. Nil means no minimum. It needs Free.
	MinFree func(dir string) int64
	// MustExist forbids creating Dir. It may be on a removed drive, whose mount point belongs to another disk.
	MustExist bool
	// Wanted reports whether a model is in use, which protects its copy from eviction. It may be nil.
	Wanted func(model string) bool
	// Whole receives the hashes of a completed copy, so that it need not be hashed again. It may be
	// nil.
	Whole func(checkpoint.Stamp, *content.Content) error

	mu   sync.Mutex
	open map[string]*cacheEntry // by folder
}

// manifest lists the downloaded pieces of a copy.
type manifest struct {
	Model string `json:"model"`
	There []byte `json:"there,omitempty"` // a bit for each piece; of a whole copy: nothing
}

// cacheEntry is one open copy. Concurrent readers share it, such as a stage with blocks on disk
// and its successor.
type cacheEntry struct {
	cache  *Shelf
	users  int           // guarded by Shelf.mu; 0 while it is being closed
	closed chan struct{} // closed when the entry has left Shelf.open
	dir    string
	model  string
	sums   *content.Sums
	known  *content.Content // nil: not known
	names  []string
	files  []*os.File
	// isNew reports for each file that it was empty when it was opened, so its unwritten parts are
	// zero. mu guards it.
	isNew []bool

	disk  sync.Mutex // held while names and notes are written; before mu
	whole []int      // files that have their names already; disk guards it

	mu       sync.Mutex // never held during disk I/O, because readers wait for it
	there    []bool     // written
	verified []bool     // written or checked by this process
	last     time.Time
	reserved int64 // bytes that may be written without another space check
	full     error // why nothing more is written
	// failed is the error of a failed sync. The system may then serve data from memory that never
	// reached the disk.
	failed error

	flushing bool
	wg       sync.WaitGroup // of flush
}

// folder is that of the copy with these sums.
func (s *Shelf) folder(sums string) string {
	return filepath.Join(s.Dir, sums[:min(len(sums), dirNameDigits)])
}

// openEntry opens a copy, which may be incomplete. known is its content, or nil if that is
// unknown.
func (s *Shelf) openEntry(model string, names []string, sums *content.Sums, known *content.Content) (*cacheEntry, error) {
	x, err := s.acquire(model, names, sums, known)
	if err != nil {
		return nil, err
	}
	x.disk.Lock()
	err = x.writeFileList()
	if _, ok := readManifest(x.dir); err == nil && !ok {
		err = x.writeManifest() // it names the model in listings
	}
	x.disk.Unlock()
	if err != nil {
		return nil, errors.Join(err, x.close())
	}
	return x, nil
}

// acquire opens a copy, or adds a user to an open one.
func (s *Shelf) acquire(model string, names []string, sums *content.Sums, known *content.Content) (*cacheEntry, error) {
	dir := s.folder(sums.ID())
	s.mu.Lock()
	defer s.mu.Unlock()
	for x := s.open[dir]; x != nil; x = s.open[dir] {
		if x.users > 0 {
			x.users++
			return x, nil
		}
		s.mu.Unlock()
		<-x.closed
		s.mu.Lock()
	}
	x := s.newEntry(dir, model, names, sums, known)
	x.users = 1
	if err := x.openFiles(); err != nil {
		for _, f := range x.files {
			err = errors.Join(err, f.Close())
		}
		return nil, err
	}
	if s.open == nil {
		s.open = map[string]*cacheEntry{}
	}
	s.open[dir] = x
	return x, nil
}

// newEntry returns an entry whose files are not open.
func (s *Shelf) newEntry(dir, model string, names []string, sums *content.Sums, known *content.Content) *cacheEntry {
	return &cacheEntry{
		cache: s, dir: dir, model: model, sums: sums, known: known, names: names, closed: make(chan struct{}),
		there: make([]bool, len(sums.Pieces)), verified: make([]bool, len(sums.Pieces)),
	}
}

// openFiles finds the existing pieces and opens the files.
func (x *cacheEntry) openFiles() error {
	if err := x.cache.prepareDir(); err != nil {
		return err
	}
	if err := os.Mkdir(x.dir, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	x.loadManifest()
	for i, size := range x.sums.Sizes {
		if info, err := os.Stat(x.finalPath(i)); err == nil && info.Size() == size {
			x.whole = append(x.whole, i)
			for k, p := range x.sums.Pieces {
				x.there[k] = x.there[k] || p.Part == i
			}
		}
		f, err := openRenamable(x.path(i))
		if err != nil {
			return err
		}
		x.files = append(x.files, f)
		if err := sparse(f); err != nil {
			return err
		}
		info, err := f.Stat()
		x.isNew = append(x.isNew, err == nil && info.Size() == 0)
		if err != nil || info.Size() != size {
			if err := errors.Join(err, f.Truncate(size)); err != nil {
				return err
			}
		}
	}
	return nil
}

// path returns a file's current path.
func (x *cacheEntry) path(i int) string {
	if slices.Contains(x.whole, i) {
		return x.finalPath(i)
	}
	return x.partialPath(i)
}

func (x *cacheEntry) partialPath(i int) string {
	return filepath.Join(x.dir, strconv.Itoa(i)+partialSuffix)
}

func (x *cacheEntry) finalPath(i int) string { return filepath.Join(x.dir, filepath.Base(x.names[i])) }

// readManifest returns a copy's manifest, or false if it has none.
func readManifest(dir string) (n manifest, ok bool) {
	b, err := wholefile.Read(filepath.Join(dir, manifestName))
	return n, err == nil && json.Unmarshal(b, &n) == nil
}

// loadManifest restores the pieces that an earlier process recorded.
func (x *cacheEntry) loadManifest() {
	n, ok := readManifest(x.dir)
	if !ok || len(n.There) != (len(x.there)+7)/8 {
		return
	}
	for i := range x.there {
		x.there[i] = n.There[i/8]>>(i%8)&1 == 1
	}
}

// writeManifest records the downloaded pieces. The caller holds disk.
func (x *cacheEntry) writeManifest() error {
	n := manifest{Model: x.model}
	x.mu.Lock()
	if len(x.whole) < len(x.names) {
		n.There = make([]byte, (len(x.there)+7)/8)
		for i, there := range x.there {
			if there && x.failed == nil {
				n.There[i/8] |= 1 << (i % 8)
			}
		}
	}
	x.last = time.Now()
	x.mu.Unlock()
	return wholefile.Write(filepath.Join(x.dir, manifestName), wholefile.Private, func(w io.Writer) error { return json.NewEncoder(w).Encode(n) })
}

// has says whether a piece is there.
func (x *cacheEntry) has(i int) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.there[i]
}

// read fills dst from within a piece. If the piece is corrupt or unreadable, it discards the piece
// and returns false.
func (x *cacheEntry) read(dst []byte, i int, offset int64) bool {
	p := &x.sums.Pieces[i]
	x.mu.Lock()
	there, sure := x.there[i], x.verified[i]
	x.mu.Unlock()
	if !there {
		return false
	}
	if sure {
		_, err := x.files[p.Part].ReadAt(dst, offset)
		return err == nil || x.discard(i, err)
	}
	all := make([]byte, p.Size)
	if _, err := x.files[p.Part].ReadAt(all, p.Offset); err != nil {
		return x.discard(i, err)
	}
	if blake3.Sum256(all) != p.Digest {
		return x.discard(i, nil) // the power went before it was on the disk
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.verified[i] = x.failed == nil
	copy(dst, all[offset-p.Offset:])
	return true
}

// discard marks a piece as missing, so that it is downloaded again. After a read error nothing
// more is written.
func (x *cacheEntry) discard(i int, err error) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.there[i], x.verified[i] = false, false
	clear(x.isNew) // the piece must be overwritten completely
	if err != nil && x.full == nil {
		x.full = fmt.Errorf("cannot read the cached copy: %w", err)
	}
	return false
}

// write stores a piece. It returns false if that fails, for example for lack of space.
func (x *cacheEntry) write(i int, data []byte) bool {
	p := &x.sums.Pieces[i]
	x.mu.Lock()
	err, isNew := x.full, x.isNew[p.Part]
	if x.reserved -= p.Size; err == nil && x.reserved < 0 {
		// Looking at the other copies for each piece would take longer than writing it.
		if x.reserved = reserveBytes - p.Size; x.cache.checkSpace(x, reserveBytes, false) != nil {
			x.reserved = 0
			err = x.cache.checkSpace(x, p.Size, true)
		}
	}
	x.mu.Unlock()
	if err == nil {
		err = writeSparse(x.files[p.Part], data, p.Offset, isNew)
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	if err != nil {
		x.full = err
		return false
	}
	x.there[i], x.verified[i] = true, true
	if time.Since(x.last) > flushInterval && !x.flushing {
		x.flushing = true
		x.wg.Go(x.flush)
	}
	return true
}

// flush syncs the pieces and writes the manifest in the background, so that closing is fast.
func (x *cacheEntry) flush() {
	err := x.sync()
	x.disk.Lock()
	err = errors.Join(err, x.writeManifest())
	x.disk.Unlock()
	x.mu.Lock()
	defer x.mu.Unlock()
	if err != nil && x.full == nil {
		x.full = err
	}
	x.flushing = false
}

// sync flushes the files to disk. After a failure every read verifies its piece, and the manifest
// lists none.
func (x *cacheEntry) sync() (err error) {
	for _, f := range x.files {
		err = errors.Join(err, f.Sync())
	}
	if err == nil {
		return nil
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.failed = cmp.Or(x.failed, err)
	x.full = cmp.Or(x.full, err)
	clear(x.verified)
	return err
}

// writeError returns why no more pieces are stored, or nil.
func (x *cacheEntry) writeError() error {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.full
}

// close lets the copy go. One that is whole gets its name.
func (x *cacheEntry) close() error {
	if !x.leave(false) {
		whole, _ := x.syncIfComplete()
		_ = x.finish(whole) // Windows names no open file: the last user does, and says what is wrong
		if !x.leave(true) {
			return nil
		}
	}
	x.wg.Wait()
	whole, err := x.syncIfComplete()
	for _, f := range x.files {
		err = errors.Join(err, f.Close())
	}
	err = errors.Join(err, x.finish(whole && err == nil))
	x.cache.mu.Lock()
	defer x.cache.mu.Unlock()
	delete(x.cache.open, x.dir)
	close(x.closed)
	return err
}

// leave removes a user and reports whether it was the last. Unless others is true, it removes only
// the last user.
func (x *cacheEntry) leave(others bool) (last bool) {
	x.cache.mu.Lock()
	defer x.cache.mu.Unlock()
	if last = x.users == 1; last || others {
		x.users--
	}
	return last
}

// complete says whether every piece was written or compared by this process.
func (x *cacheEntry) complete() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return !slices.Contains(x.verified, false)
}

// syncIfComplete syncs a complete copy, and reports whether it is complete and on disk.
func (x *cacheEntry) syncIfComplete() (whole bool, err error) {
	x.mu.Lock()
	failed := x.failed
	x.mu.Unlock()
	if failed != nil || !x.complete() {
		return false, failed
	}
	err = x.sync()
	return err == nil, err
}

// finish publishes a complete copy and writes the manifest.
func (x *cacheEntry) finish(whole bool) error {
	x.disk.Lock()
	defer x.disk.Unlock()
	var err error
	if whole && x.complete() {
		err = x.publish()
	}
	// Behind the names: what was noted before counts until they are there.
	return errors.Join(err, x.writeManifest())
}

// publish gives the files their final names. The first file makes them a checkpoint, so it is
// renamed last. The caller holds disk.
func (x *cacheEntry) publish() error {
	for i := range slices.Backward(x.names) {
		if slices.Contains(x.whole, i) {
			continue
		}
		if err := wholefile.Rename(x.path(i), x.finalPath(i)); err != nil {
			return err
		}
		x.whole = append(x.whole, i)
	}
	stamp, err := checkpoint.StampOf(x.finalPath(0))
	if err != nil || x.known == nil || x.cache.Whole == nil {
		return nil
	}
	return x.cache.Whole(stamp, x.known)
}

// checkSpace returns an error if more bytes do not fit. If drop is true, it first evicts the least
// recently used copies.
func (s *Shelf) checkSpace(x *cacheEntry, more int64, drop bool) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for {
		all, used := s.copies()
		why := s.checkFit(more, used, 0)
		if why == nil {
			return nil
		}
		i := slices.IndexFunc(all, func(c diskEntry) bool { return c.dir != x.dir && s.open[c.dir] == nil && !s.wanted(c.model) })
		if i < 0 || !drop {
			return why
		}
		if err := removeCopy(all[i].dir); err != nil {
			return err
		}
	}
}

// Use marks a file as recently used, if it is in the cache.
func (s *Shelf) Use(path string) {
	if dir := filepath.Dir(path); s.isCopyDir(dir) {
		_ = os.Chtimes(filepath.Join(dir, manifestName), time.Time{}, time.Now()) // it counts as older then
	}
}

func (s *Shelf) wanted(model string) bool { return model != "" && s.Wanted != nil && s.Wanted(model) }

// diskEntry is a copy on disk.
type diskEntry struct {
	dir, model string
	bytes      int64
	used       time.Time
}

// copies lists the copies on disk, least recently used first, and their total size.
func (s *Shelf) copies() (all []diskEntry, used int64) {
	dirs, err := os.ReadDir(s.Dir)
	if err != nil {
		return nil, 0
	}
	for _, d := range dirs {
		if !d.IsDir() || !isCopyName(d.Name()) {
			continue
		}
		c := diskEntry{dir: filepath.Join(s.Dir, d.Name())}
		files, isCopy := listOwnFiles(c.dir)
		if !isCopy {
			continue
		}
		for _, f := range files {
			if info, err := f.Info(); err == nil {
				c.bytes += onDisk(filepath.Join(c.dir, f.Name()), info)
				if info.ModTime().After(c.used) {
					c.used = info.ModTime()
				}
			}
			if f.Name() == manifestName {
				n, _ := readManifest(c.dir)
				c.model = n.Model
			}
		}
		used += c.bytes
		all = append(all, c)
	}
	slices.SortFunc(all, func(a, b diskEntry) int { return cmp.Or(a.used.Compare(b.used), strings.Compare(a.dir, b.dir)) })
	return all, used
}

// isCopyName reports whether a folder is named like a copy. Other folders are the user's, and must not be deleted.
func isCopyName(name string) bool {
	return len(name) == dirNameDigits && strings.Trim(name, "0123456789abcdef") == ""
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/model/naming"
)

// Folders say where checkpoints are looked for.
type Folders struct {
	Dirs    []string // models.dirs
	ComfyUI string   // models.comfyui: a ComfyUI's folder; "" for none
	Copies  string   // where copies of other nodes' files lie; "" for none
	Fetched string   // where models of a list come to; "" for none
	BuiltIn string   // where the program's own demo checkpoint is written on request; "" for none
	// PathFiles name further folders, in the format of ComfyUI's extra_model_paths.yaml.
	PathFiles []string
	// ComfyUIFound is set if the user did not name ComfyUI. Its unreadable files and folders are then no error.
	ComfyUIFound bool
}

// Named says whether any folder is named.
func (f Folders) Named() bool { return len(f.Dirs) > 0 || f.ComfyUI != "" || len(f.PathFiles) > 0 }

// Check says of folders that cannot be looked through what is wrong, without
// looking through them.
func (f Folders) Check() error {
	for _, dir := range f.Dirs {
		info, err := os.Stat(dir)
		switch {
		case err != nil:
			return explain(Folder{Path: dir}, err)
		case !info.IsDir():
			return fmt.Errorf("models.dirs: %s is not a folder; name the folder that contains it", dir)
		}
	}
	_, err := f.list()
	return err
}

// String is for people.
func (f Folders) String() string {
	all := f.Dirs
	if f.ComfyUI != "" {
		all = append(slices.Clone(all), "ComfyUI in "+f.ComfyUI)
	}
	return strings.Join(all, ", ")
}

// Listing is what the folders held when they were looked through. It is never
// changed.
type Listing struct {
	Entries  []Entry   // by path
	Skipped  []Skipped // including the opaque entries
	Absent   []Folder  // that ComfyUI's configuration names and that are not there
	Beside   []string  // files with endings of other programs' models and downloads; see Beside
	Pending  int       // files that have not been read or identified yet; see LookFor
	Unlisted int       // files of a large collection that are read only when LookFor names them

	index   *index
	known   map[string]known
	isLarge bool // see smallTree
}

// Models are the entries by the id of their content.
func (l *Listing) Models() map[string][]Entry {
	out := map[string][]Entry{}
	for _, e := range l.Entries {
		out[e.Record.Id] = append(out[e.Record.Id], e)
	}
	return out
}

// Catalog looks through folders again and again, and reads only headers that it
// has not read. One goroutine may look while others read the Listing.
type Catalog struct {
	// IsUsed reports whether the files of a model must stay listed. It may be nil. Set it before the first scan.
	IsUsed func(id string) bool

	folders Folders

	looking  sync.Mutex // one look at a time
	known    map[string]known
	walk     *walk // the latest
	index    *index
	reread   time.Time // when all folders were last read
	requests []string  // names, the latest last

	mu      sync.Mutex
	listing *Listing
}

// known is what a file was at its stamp.
type known struct {
	stamp   Stamp
	entry   *Entry // nil if it is skipped and not opaque
	skipped Skipped

	recordBytes int
	holderBytes int  // of its path and names in the holder record
	isListed    bool // entry is in the listing
}

// mayRecover reports whether a skipped file can become usable without a new stamp.
func (k known) mayRecover() bool { return k.skipped.Growing || passing(k.skipped.Err) }

func (k known) isPostponed() bool { return errors.Is(k.skipped.Err, errPostponed) }

// Open looks through the folders for the first time. A folder that was named and
// cannot be read is an error.
func Open(folders Folders) (*Catalog, error) {
	c := New(folders)
	_, err := c.Look()
	return c, err
}

// New returns a catalog whose listing is empty until the first look.
func New(folders Folders) *Catalog {
	w := &walk{maxWhole: maxWholeFiles}
	if folders.ComfyUIFound {
		w.maxWhole *= 2 // Saved workflows may name that many files of a ComfyUI that was found by a search.
	}
	return &Catalog{folders: folders, known: map[string]known{}, walk: w, index: &index{}, listing: &Listing{index: &index{}}}
}

// Listing is the latest.
func (c *Catalog) Listing() *Listing {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.listing
}

// Look looks again. Of a large collection it lists a part: see Listing.Unlisted.
// With an error, which names the folders that cannot be read,
// the listing has what the others hold. Files of no known family may remain pending.
func (c *Catalog) Look() (*Listing, error) {
	return c.scan(newSampleBudget(), nil, func([]file, []string) map[string]bool { return nil })
}

// updateIndex walks the folders. Of the oversized ones it reads only those that have changed.
func (c *Catalog) updateIndex(names []string) (absent []Folder, err error) {
	dirs, err := c.folders.list()
	errs := []error{err}
	w := newWalk(c.walk)
	if len(names) == 0 && time.Since(c.reread) > rereadInterval {
		w.cached, c.reread = nil, time.Now()
	}
	for _, name := range names {
		for _, path := range c.index.findMissed(name) {
			for ; path != filepath.Dir(path); path = filepath.Dir(path) {
				delete(w.cached, filepath.Dir(path)) // Its times may not show the new file.
			}
		}
	}
	for _, d := range dirs {
		err := w.folder(d)
		switch {
		case err == nil:
		case c.folders.ComfyUIFound && (d.From == comfyKey || filepath.IsAbs(d.From)):
		case d.From == copiesKey: // A removed drive gives various errors, and a node works without its copies.
		case !d.Optional || !errors.Is(err, fs.ErrNotExist):
			errs = append(errs, explain(d, err))
		case d.From != comfyKey && d.From != fetchedKey && d.From != builtInKey:
			absent = append(absent, d)
		}
	}
	if !w.hasSameFiles(c.walk) {
		c.index = newIndex(w, dirs)
	}
	c.walk, w.cached = w, nil
	return absent, errors.Join(errs...)
}

// scan walks the folders and reads the headers of the selected files that are new or changed. postpone
// gets the files that no scan has read yet and the requested names. It returns the paths to leave for later.
func (c *Catalog) scan(budget *sampleBudget, names []string, postpone func(unread []file, names []string) map[string]bool) (*Listing, error) {
	c.looking.Lock()
	defer c.looking.Unlock()
	absent, err := c.updateIndex(names)
	files, required := c.selectFiles(names)
	wanted := slices.Clone(names)
	for _, name := range names {
		for _, f := range c.index.find(name) {
			path := naming.Printable(f.path)
			wanted, budget.named[naming.Key(path)] = append(wanted, path), true
		}
	}
	var unread []file
	used := newQuota()
	for _, f := range files {
		if k, isRead := c.known[f.path]; !isRead {
			unread = append(unread, f)
		} else if k.isListed {
			used.add(k)
		}
	}
	postponed := postpone(unread, wanted)
	w, now, next := c.walk, time.Now(), make(map[string]known, len(files))
	l := &Listing{
		Skipped: w.dead, Absent: absent, Beside: c.index.reported, Pending: len(postponed), Unlisted: c.index.files - len(files),
		index: c.index, known: next, isLarge: w.entries > smallTree,
	}
	for _, f := range files {
		if postponed[f.path] {
			continue
		}
		k := c.look(f, now, budget)
		if k.entry != nil && !k.isListed {
			k.holderBytes = holderBytes(f.path, w.namesOf(f.path))
			if required[f.path] || used.allows(k, w.oversized[filepath.Dir(f.path)]) {
				k.isListed = true
				used.add(k)
			}
		}
		next[f.path] = k
		if k.entry != nil && k.entry.Record.GetIsOpaque() {
			l.Skipped = append(l.Skipped, k.skipped)
		}
		switch {
		case k.isListed:
			e := *k.entry
			e.Names = w.namesOf(f.path)
			e.Kinds = kindsOf(e.Names)
			l.Entries = append(l.Entries, e)
		case k.entry != nil:
			l.Unlisted++
		case k.isPostponed():
			l.Pending++
		default:
			l.Skipped = append(l.Skipped, k.skipped)
		}
	}
	markHashOnDemand(l.Entries, backgroundHashBytes)
	slices.SortFunc(l.Skipped, func(a, b Skipped) int { return strings.Compare(a.Path, b.Path) })
	c.known = next
	c.mu.Lock()
	c.listing = l
	c.mu.Unlock()
	return l, err
}

// explain names a folder that cannot be looked through and the way out.
func explain(d Folder, err error) error {
	from := cmp.Or(d.From, "models.dirs")
	if dead := deadEnd(d.Path); dead != nil {
		return fmt.Errorf("%s: %s is %w", from, d.Path, dead)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s: %s does not exist; create it or correct %s", from, d.Path, from)
	}
	return fmt.Errorf("%s: %w", from, err)
}

// look describes a file unless it is what it was.
func (c *Catalog) look(f file, now time.Time, budget *sampleBudget) known {
	info, err := os.Stat(f.path)
	if err != nil {
		return known{skipped: Skipped{Path: f.path, Err: cmp.Or(deadEnd(f.path), err)}}
	}
	stamp, missing := stampOf(f.path, info)
	before, seen := c.known[f.path]
	same := seen && before.stamp.Equal(stamp)
	retry := before.mayRecover() || before.isPostponed() && budget.allows(f.path)
	if same && !retry {
		return before
	}
	k := known{stamp: stamp}
	recent := now.Sub(stamp.Modified).Abs() < settled
	if downloading(f.path) || recent && !c.isCachedCopy(f.path) && unwritten(f.path, info.Size()) {
		k.skipped = Skipped{f.path, errUnwritten, stamp.Bytes, true}
		return k
	}
	e, err := describe(f, stamp, budget)
	if err == nil {
		err = missing
	}
	if k.recordBytes = proto.Size(e.Record); k.recordBytes > maxRecordBytes {
		err = fmt.Errorf("its list of tensors takes %d bytes, and the cluster stores at most %d; load it with ComfyUI's own loader", k.recordBytes, maxRecordBytes)
	}
	if err == nil {
		k.entry = &e
		return k
	}
	moved := seen && before.stamp.Bytes != stamp.Bytes
	k.skipped = Skipped{f.path, err, stamp.Bytes, locked(err) || endsEarly(err) && (moved || recent)}
	if opaque := describeOpaque(f, stamp, err); opaque != nil && moved && recent {
		k.skipped.Growing = true // Its header may not show where it ends.
	} else if opaque != nil {
		k.entry, k.recordBytes = opaque, proto.Size(opaque.Record)
	}
	return k
}

// isCachedCopy reports whether a file is in the file cache, which names a copy only when it is complete.
func (c *Catalog) isCachedCopy(path string) bool {
	dir, err := filepath.Abs(c.folders.Copies)
	return c.folders.Copies != "" && err == nil && filepath.Dir(filepath.Dir(path)) == dir
}

func describe(f file, stamp Stamp, budget *sampleBudget) (Entry, error) {
	e, err := describeFile(f.path, budget)
	if err != nil {
		return Entry{}, err
	}
	e.Path, e.Stamp = f.path, stamp
	e.Real, err = resolve(f.path)
	return e, err
}

// Scan looks through folders once: see Open.
func Scan(folders Folders) (*Listing, error) {
	c, err := Open(folders)
	return c.Listing(), err
}

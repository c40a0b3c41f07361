// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// defaultScanInterval is the time between scans of the folders. Slow scans, such as those of a
	// network drive, are spaced out to take at most 1/scanDutyCycle of the time.
	defaultScanInterval = 10 * time.Second
	scanDutyCycle       = 200
)

// folders is the catalog of the model folders, with the records announced from it. mu is held
// during a scan and its announcement.
type folders struct {
	*catalog.Catalog
	lease     *store.Lease // of the holder records; set by Announce
	mu        longlock.RWMutex
	open      bool                        // the node is registered
	began     time.Time                   // start of the last scan
	announced map[string]*pb.HolderRecord // by model
	logged    map[string]string           // last logged reason for skipping, by path

	// These fields are read without mu, so that a prompt does not wait for a scan.
	current      atomic.Pointer[catalog.Listing] // the last announced listing; nil after a failure
	hasNewHashes atomic.Bool                     // some hashes are not announced yet
	// mayLackRecords means that the cluster's state may lack the records of announced models.
	mayLackRecords atomic.Bool
}

// AnnounceModelsAgain makes the next scan write all missing model records. Call it after the lease was
// lost: those records are not part of the lease, and a restore drops the ones that its backup lacks.
func (m *Manager) AnnounceModelsAgain() { m.folders.mayLackRecords.Store(true) }

// firstScan scans the folders. If there are many files, it reads only those that deployments need.
// announcePending reads the others later.
func (m *Manager) firstScan(ctx context.Context) error {
	c := catalog.New(m.cfg.Folders)
	c.IsUsed = func(id string) bool { return m.hashes.useOf(id).urgency > unused }
	l, err := c.LookFor()
	if err == nil && !isComplete(l) {
		if names := m.deployedNames(ctx); len(names) > 0 {
			l, err = c.LookFor(names...)
		}
	}
	if err != nil {
		return err
	}
	m.folders = folders{Catalog: c, announced: map[string]*pb.HolderRecord{}, logged: map[string]string{}}
	if m.hashes.findDamaged(l) {
		if l, err = c.LookFor(); err != nil {
			return err
		}
	}
	m.logSkipped(l)
	if l.Unlisted > 0 {
		m.log.Info("the model folders are large; some files are listed only when a request names them", "unlisted_files", l.Unlisted)
	}
	if m.cfg.Folders.Named() && l.CountUsable()+l.Pending == 0 {
		m.log.Info("no model files in the named folders; weights are copied from other nodes", "folders", m.cfg.Folders.String(), "files_not_used", len(l.Skipped))
	}
	return nil
}

// logSkipped logs once for each unused file why it is skipped.
func (m *Manager) logSkipped(l *catalog.Listing) {
	now := make(map[string]string, len(l.Skipped))
	for _, s := range l.Skipped {
		reason := s.Reason()
		if s.Growing {
			reason = "it is still being written" // without its size, which changes
		}
		if now[s.Path] = reason; m.folders.logged[s.Path] != reason {
			m.log.Info("checkpoint not used", "path", s.Path, "reason", reason)
		}
	}
	m.folders.logged = now
}

// WatchFolders rescans the folders periodically until ctx ends.
func (m *Manager) WatchFolders(ctx context.Context) error {
	if !m.cfg.Folders.Named() && m.cfg.Folders.Copies == "" {
		return nil
	}
	failed := ""
	var last, previous time.Duration // of two scans, because one may be slow only for its new files
	for {
		m.announcePending(ctx)
		wait := max(m.cfg.ScanInterval, scanDutyCycle*min(last, previous))
		if !backoff.Sleep(ctx, wait) {
			return nil
		}
		now, began := "", time.Now()
		err := m.rescan(ctx, began)
		if err != nil && ctx.Err() == nil {
			if now = err.Error(); now != failed {
				m.log.Warn("cannot scan the model folders", "error", err)
			}
		}
		if failed = now; !errors.Is(err, store.ErrUnavailable) { // Waiting for etcd does not show a slow disk.
			last, previous = time.Since(began), last
		}
	}
}

// rescan scans the folders and announces the changes, unless a complete scan began after
// asked. Of many new files it reads those with one of the names: see catalog.LookFor.
func (m *Manager) rescan(ctx context.Context, asked time.Time, names ...string) error {
	f := &m.folders
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.open || f.began.After(asked) && isComplete(f.Listing()) {
		return nil
	}
	return m.scanAndAnnounce(ctx, func() (*catalog.Listing, error) { return f.LookFor(names...) })
}

// scanAndAnnounce runs one scan and announces its listing. The caller holds folders.mu.
func (m *Manager) scanAndAnnounce(ctx context.Context, scan func() (*catalog.Listing, error)) error {
	f := &m.folders
	f.began = time.Now()
	l, err := scan()
	if m.hashes.findDamaged(l) {
		l, err = scan()
	}
	m.logSkipped(l)
	came, tellErr := m.announce(ctx, l)
	if came > 0 {
		// A plan that failed for want of a file is tried again once the record changes.
		m.cfg.OnAdded(ctx, came)
	}
	return errors.Join(err, tellErr)
}

// announce registers the models whose files are new or changed, and withdraws those that have no
// file left.
func (m *Manager) announce(ctx context.Context, l *catalog.Listing) (came int, err error) {
	defer func() {
		if err != nil {
			l = nil
		}
		m.folders.current.Store(l)
	}()
	m.folders.hasNewHashes.Store(false)
	m.hashes.update(l)
	models, told := l.Models(), m.folders.announced
	if came, err = m.announceModels(ctx, models); err != nil {
		return came, err
	}
	for _, id := range slices.Sorted(maps.Keys(told)) {
		if models[id] != nil {
			continue
		}
		if err := store.DeleteLeased(ctx, m.folders.lease, store.HolderKey(id, m.cfg.NodeID)); err != nil && !errors.Is(err, store.ErrNotFound) {
			return came, fmt.Errorf("withdraw %s: %w", told[id].Path, err)
		}
		m.log.Info("checkpoint gone", "path", told[id].Path, "model", id)
		delete(told, id)
	}
	return came, nil
}

// announceModels writes this node's records of those models, given by id, that have changed. came
// counts the models that the node did not have, or had in another file. The caller holds folders.mu.
func (m *Manager) announceModels(ctx context.Context, models map[string][]catalog.Entry) (came int, err error) {
	told, mayLackRecords := m.folders.announced, m.folders.mayLackRecords.Swap(false)
	var records []*pb.ModelRecord
	var holders []*pb.HolderRecord
	for _, id := range slices.Sorted(maps.Keys(models)) {
		if told[id] == nil || mayLackRecords {
			records = append(records, models[id][0].Record)
		}
		h := m.holderRecord(id, models[id])
		if proto.Equal(told[id], h) {
			continue
		}
		holders = append(holders, h)
		if told[id] == nil || told[id].File != h.File {
			came++
		}
	}
	if err := store.CreateModels(ctx, m.cfg.Store, records); err != nil {
		if mayLackRecords {
			m.AnnounceModelsAgain()
		}
		return 0, fmt.Errorf("announce %d files: %w", len(records), err)
	}
	if err := store.PutHolders(ctx, m.folders.lease, holders); err != nil {
		return came, fmt.Errorf("announce %d files: %w", len(holders), err)
	}
	for _, h := range holders {
		if told[h.Model] == nil && m.folders.open {
			m.log.Log(ctx, fileLogLevel(m.folders.Listing()), "checkpoint found", "path", h.Path, "model", h.Model)
		}
		told[h.Model] = h
	}
	return came, nil
}

// holderRecord builds the record that this node holds a model in the given files.
func (m *Manager) holderRecord(model string, files []catalog.Entry) *pb.HolderRecord {
	h := &pb.HolderRecord{Model: model, Node: m.cfg.NodeID, Products: catalog.Products(files[0].Record)}
	h.PrefersInt8Attention = files[0].Record.GetPrefersInt8Attention()
	for _, e := range files {
		h.Paths = append(h.Paths, naming.Printable(e.Path))
		if m.cfg.Cache.Holds(e.Path) {
			continue
		}
		for _, n := range e.Names {
			h.Names = append(h.Names, &pb.FileName{Folder: n.Kind, Name: naming.Normal(naming.Printable(n.Path)), Rank: n.Rank})
		}
	}
	h.Path, h.HasUnlisted = h.Paths[0], m.folders.Listing().Unlisted > 0
	h.Cached = !slices.ContainsFunc(files, func(e catalog.Entry) bool { return !m.cfg.Cache.Holds(e.Path) })
	h.Folders = catalog.Kinds(files, m.cfg.Cache.Holds)
	m.hashes.describe(h, files)
	return h
}

// findLocal returns a file of the model that is unchanged since its announcement and is not known
// to have other content than wanted. It rescans the folders if necessary, and returns nil if there
// is no such file.
func (m *Manager) findLocal(ctx context.Context, want Ref) (*catalog.Entry, error) {
	model, content := want.ID, want.Content
	before := m.folders.Listing().Models()[model]
	if e, _ := m.firstUnchanged(before, content); e != nil {
		return e, nil
	}
	looked := m.rescan(ctx, time.Now(), strings.TrimPrefix(want.Name, loraPrefix))
	if l := m.folders.Listing(); !isComplete(l) && len(l.Models()[model]) == 0 {
		// The file may be pending or unlisted, under the name in the model's record.
		looked = m.rescan(ctx, time.Now(), m.fileNames(ctx, want.ID)...)
	}
	l := m.folders.Listing()
	e, why := m.firstUnchanged(l.Models()[model], content)
	if e != nil {
		return e, nil
	}
	for _, s := range l.Skipped {
		if slices.ContainsFunc(before, func(e catalog.Entry) bool { return e.Path == s.Path }) {
			return nil, fmt.Errorf("%s was changed: %s", naming.Printable(s.Path), naming.Printable(s.Reason()))
		}
	}
	if why == nil && looked != nil {
		why = &incompleteScanError{looked}
	}
	return nil, why
}

// LocalPath returns the path of this node's file of a model, or "" if it has none. The file is
// hashed next, because other nodes can copy it only afterwards.
func (m *Manager) LocalPath(ctx context.Context, model string) (string, error) {
	e, err := m.findLocal(ctx, Ref{ID: model})
	if e == nil {
		return "", err
	}
	m.hashes.mu.Lock()
	defer m.hashes.mu.Unlock()
	if s := m.hashes.files[e.Path]; s != nil {
		s.requested = true
		m.hashes.signal()
	}
	return e.Path, nil
}

// incompleteScanError reports that some folders could not be scanned, so the file may still exist.
type incompleteScanError struct{ err error }

func (e *incompleteScanError) Error() string { return e.err.Error() }
func (e *incompleteScanError) Unwrap() error { return e.err }

// firstUnchanged returns the first unchanged file that is known to have the content, or else the
// first that may have it. Otherwise the error explains why the last file was rejected.
func (m *Manager) firstUnchanged(files []catalog.Entry, content string) (*catalog.Entry, error) {
	var why error
	var may *catalog.Entry
	for _, e := range files {
		it, other := m.hashes.matches(e.Path, content)
		if other {
			why = fmt.Errorf("%s differs from the file that the plan was made for; the deployment is placed again", naming.Printable(e.Path))
			continue
		}
		if err := checkUnchanged(&e); err != nil {
			why = err
		} else if it {
			return &e, nil
		} else if may == nil {
			may = &e
		}
	}
	if may != nil {
		return may, nil
	}
	return nil, why
}

// Look rescans the folders for a coordinator. It lists the files that are still being written,
// and the unused files and models with caches that have one of the requested names.
func (m *Manager) Look(ctx context.Context, req *pb.LookRequest) *pb.LookResponse {
	names := m.fileNames(ctx, req.GetNames()...)
	if err := m.offerDemo(names); err != nil {
		m.log.Warn("cannot write the built-in demo checkpoint", "error", err)
	}
	if !req.GetNamedOnly() || !m.isAnnounced(names) {
		if err := m.rescan(context.WithoutCancel(ctx), time.Now(), names...); err != nil { // A scan is announced even after a timeout.
			m.log.Warn("cannot scan the model folders", "error", err)
		}
	}
	out := &pb.LookResponse{}
	asked := func(path string) bool {
		return slices.ContainsFunc(req.GetNames(), func(name string) bool { return naming.Match(naming.Printable(path), name) > 0 })
	}
	add := func(f catalog.Skipped) {
		out.Unused = append(out.Unused, &pb.UnusedFile{
			Node: m.cfg.NodeName, Path: naming.Printable(f.Path), Reason: naming.Printable(f.Reason()), Growing: f.Growing, Unsupported: f.Unsupported(),
		})
	}
	l := m.folders.Listing()
	if req.GetNamedOnly() {
		l = l.Narrow(names)
	}
	for _, f := range slices.Concat(l.Skipped, l.WithoutGraph()) {
		if len(out.Unused) < maxUnused && (f.Growing || asked(f.Path)) {
			add(f)
		}
	}
	for _, e := range l.Entries {
		if e.Record.GetGraph().GetOpSet() >= graph.CacheOpSet && asked(e.Path) && len(out.Models) < maxRecords {
			out.Models = append(out.Models, e.Record)
		}
	}
	var beside []string
	for _, name := range req.GetNames() {
		beside = append(beside, l.FindBeside(name)...)
	}
	slices.Sort(beside)
	for _, path := range slices.Compact(beside) {
		if len(out.Unused) < maxUnused && asked(path) {
			add(catalog.Beside(path))
		}
	}
	return out
}

// isAnnounced reports whether the store describes the files of the names as they are on disk.
func (m *Manager) isAnnounced(names []string) bool {
	l := m.folders.current.Load()
	if l == nil || m.folders.hasNewHashes.Load() {
		return false
	}
	return !slices.ContainsFunc(names, func(name string) bool {
		paths, isCurrent := l.Verify(name)
		return !isCurrent || slices.ContainsFunc(paths, func(path string) bool {
			stamp, err := checkpoint.StampOf(path) // It also shows a write that kept the modification time.
			return err != nil || markOf(stamp) != m.hashes.version(path).Mark
		})
	})
}

// maxRecords limits the model records of a response, each of which contains a graph.
const maxRecords = 4

// maxUnused limits the unused files that a response lists.
const maxUnused = 100

// checkUnchanged returns an error if a file has changed since it was announced.
func checkUnchanged(e *catalog.Entry) error {
	now, err := catalog.StampOf(e.Path)
	if err != nil {
		return fmt.Errorf("the checkpoint is gone: %w; put it back", err)
	}
	if !now.Equal(e.Stamp) {
		return fmt.Errorf("%s was changed since the last scan (%d bytes then, %d now); do not modify it while it is loaded", e.Path, e.Stamp.Bytes, now.Bytes)
	}
	return nil
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package modelfiles manages a node's checkpoints and LoRA files. It scans the model folders,
// announces the files to the cluster, hashes them in the background, and opens them for a load.
// It downloads missing files from other nodes, serves files to them, and repairs damaged copies.
//
// The work on single files is done by agent/catalog (scanning), agent/content (hashing) and
// agent/weights (transfers and the file cache). Only package agent imports this package.
//
// # Scanning
//
// A scan reads only new and changed files. It visits each folder once, and skips a link to one of
// its own parent folders. Periodic scans take at most 0.5 % of the time.
//
// Of a folder with more than 10,000 files, only a bounded part is announced. The other files are announced
// when a request names them. The check before a prompt looks only at the files of its name.
//
// With more than 64 new files, the agent first reads the four largest files, 64 files of 2 GiB or
// more, and the files that deployments use. It announces the rest, and files of no known family, in
// batches while it is idle.
//
// # Hashing
//
// The quick id is the BLAKE3 of a file's header, its size and the first 64 KiB of each tensor. That
// of a multi-part file is the BLAKE3 of its parts' quick ids.
//
// Files of up to 64 MB are hashed before the agent registers, up to 256 MB in total. A file that a
// plan uses is hashed at once, on up to two threads. The others are hashed in the background on up to
// three, on Linux with the lowest disk priority. That slows to one piece per second while a stage loads or
// computes, or a client on this PC loads. Neither uses more than half of the CPUs. Of the files of no known
// family, the smallest 256 GiB are hashed in the background, and the others when a client first uses them.
//
// Every node keeps the BLAKE3 of each piece of at most 4 MiB of its files, headers included, and
// publishes the digest of that list. A receiver checks every piece against it. A node that was
// found to send wrong bytes hashes its file again.
package modelfiles

import (
	"cmp"
	"context"
	"log/slog"
	"time"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
)

// Config configures a Manager. New calls none of its functions.
type Config struct {
	NodeID, NodeName string
	Store            *store.Store
	Folders          catalog.Folders
	ScanInterval     time.Duration  // 0 means 10 s
	Contents         content.Dir    // cache of file hashes; empty disables it
	Cache            *weights.Shelf // for files copied from other nodes; may be nil
	Uploads          Uploads        // may be nil
	Demo             string         // content of the built-in demo checkpoint; may be empty
	Events           event.Sink
	Log              *slog.Logger

	Transport  func() *transport.Host
	Hello      func() *pb.Hello
	OtherNodes func(context.Context) ([]*pb.NodeRecord, error)
	// Working reports whether stages load or compute, and returns a channel that signals the end.
	Working func() (bool, <-chan struct{})
	// IsBusy reports whether a stage loads or a run is open.
	IsBusy func() bool
	// OnCopy is called when the copy of a whole file begins. It must not block.
	OnCopy func()
	// OnAdded is called after n new or changed models were announced.
	OnAdded func(ctx context.Context, n int)
	// OnDamaged is called when stages may be using a damaged file. It must not block.
	OnDamaged func()
}

// Uploads finds a file that a client uploaded, by its SHA-256.
type Uploads interface {
	File(ctx context.Context, digest string) (path string, release func(), err error)
}

// Manager owns a node's model files.
type Manager struct {
	InUse  InUse
	Copies CopyStatus

	cfg        Config
	log        *slog.Logger
	folders    folders
	hashes     hashIndex
	background backgroundCopy
	transfers  activity // see Transferring
	reads      stageReads
}

// New scans the folders. The files are not visible to the cluster before Announce.
func New(ctx context.Context, cfg Config) (*Manager, error) {
	cfg.ScanInterval = cmp.Or(cfg.ScanInterval, defaultScanInterval)
	m := &Manager{cfg: cfg, log: cfg.Log, hashes: hashIndex{dir: cfg.Contents, log: cfg.Log, wake: make(chan struct{}, 1)}}
	if cfg.Cache != nil {
		cfg.Cache.Wanted, cfg.Cache.Whole = m.hashes.isWanted, cfg.Contents.Save
		m.hashes.check = cfg.Cache.Check
	}
	return m, m.firstScan(ctx)
}

// Announce hashes the small files and records all files in the store, under the node's lease.
func (m *Manager) Announce(ctx context.Context, lease *store.Lease) error {
	m.hashes.update(m.folders.Listing())
	if err := m.hashes.hashSmallFiles(ctx); err != nil {
		return err
	}
	m.folders.mu.Lock()
	defer m.folders.mu.Unlock()
	m.folders.lease = lease
	_, err := m.announce(ctx, m.folders.Listing())
	m.folders.open = err == nil
	return err
}

// Listing returns the result of the latest scan.
func (m *Manager) Listing() *catalog.Listing { return m.folders.Listing() }

// SetPlans records the deployed models. Their files are hashed first and stay in the cache.
func (m *Manager) SetPlans(all map[string]*pb.Plan) { m.hashes.setPlans(all, m.cfg.NodeID) }

// PauseHashing suspends background hashing until resume is called.
func (m *Manager) PauseHashing() (resume func()) { return m.hashes.pauses.begin() }

// Transferring returns nil unless a file in use is being hashed, or a whole file is being copied to this
// node. The channel is closed when that has ended. A calibration would delay both, and measure too little.
func (m *Manager) Transferring() <-chan struct{} { return m.transfers.running() }

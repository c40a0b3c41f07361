// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package backup writes and restores backups of a data directory. A backup is one file
// with the machine's identities and, on a coordinator, the certificate authority and a
// snapshot of the embedded etcd, and the blobs of the ComfyUI API.
//
// The commands import it. Measurements and caches are left out, because they can be recreated.
package backup

import (
	"archive/tar"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path"
	"path/filepath"
	"slices"
	"time"

	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

const (
	// format is raised when older builds cannot read the file.
	format = 1
	// formatWithBlobs is used only if the file has blobs, so that older builds read all other backups.
	formatWithBlobs = 2

	aboutName    = "distorch.json"
	identityPart = "identity/"
	snapshotName = "etcd.snapshot"
	etcdDir      = "etcd"

	// OthersFile is the file in a data directory that lists the other coordinators, if any.
	OthersFile = "coordinators.json"

	maxAbout    = 64 << 10
	maxIdentity = 1 << 20
	maxSnapshot = 16 << 30
	etcdTimeout = 20 * time.Second // of etcd to one call, on a busy machine
)

// About is the manifest of a backup.
type About struct {
	Format       int       `json:"format"`
	Cluster      string    `json:"cluster"`
	Node         string    `json:"node,omitempty"` // name of the machine's agent
	NodeID       string    `json:"node_id,omitempty"`
	Coordinator  bool      `json:"coordinator"`  // it has the certificate authority
	State        bool      `json:"state"`        // it has a snapshot of etcd
	Coordinators []string  `json:"coordinators"` // where they were reached
	Version      string    `json:"version"`      // of distorch
	Made         time.Time `json:"made"`
	// Storage is the record of the data directory. Backups without one have version 1.
	Storage storageversion.Record `json:"storage"`
	// Blobs tells whether the file has the queue, history, batches, uploads and user data of the ComfyUI API.
	Blobs bool `json:"blobs,omitempty"`
	// BlobsInBucket tells that they are in an S3 bucket instead.
	BlobsInBucket bool `json:"blobs_in_bucket,omitempty"`
	// OmittedResultBytes is the size of the results that Write left out. It is not stored.
	OmittedResultBytes int64 `json:"-"`
	// DamagedBlobs counts the blobs that differ from their digests. UnreadableBlobs counts the blobs and
	// folders that Write left out after a read error. Neither is stored.
	DamagedBlobs    int `json:"-"`
	UnreadableBlobs int `json:"-"`
}

// Write writes a backup of a data directory without blobs. Its coordinator may be running.
func Write(ctx context.Context, dir identity.Dir, version string, now time.Time, w io.Writer, log *slog.Logger) (About, error) {
	return WriteContents(ctx, dir, StateOnly, version, now, w, log)
}

// WriteContents is Write with a choice of blobs.
func WriteContents(ctx context.Context, dir identity.Dir, contents Contents, version string, now time.Time, w io.Writer, log *slog.Logger) (About, error) {
	cluster, err := dir.Cluster()
	if err != nil {
		return About{}, err
	}
	about := About{Format: format, Cluster: cluster.ID, Coordinators: cluster.Coordinators, Version: version, Made: now.UTC().Truncate(time.Second)}
	if about.Storage, err = storageversion.ReadDir(dir.Path()); err != nil {
		return about, err
	}
	if creds, err := dir.Load(identity.SlotNode); err == nil {
		about.Node, about.NodeID = creds.Self().Name, creds.Self().ID
	}
	if _, err := dir.CA(); err == nil {
		about.Coordinator = true
	} else if !errors.Is(err, identity.ErrNotJoined) {
		return about, err
	}
	snapshot := ""
	if about.Coordinator && exists(filepath.Join(dir.Path(), etcdDir)) {
		if snapshot, err = takeSnapshot(ctx, dir, cluster, log); err != nil {
			return about, err
		}
		defer os.Remove(snapshot)
		about.State = true
	}
	if about.Coordinator && contents != StateOnly {
		about.describeBlobs(dir)
	}
	z := gzip.NewWriter(w)
	t := tar.NewWriter(z)
	err = addState(t, dir, about, snapshot)
	if err == nil && about.Blobs {
		err = addFolder(ctx, t, dir, contents, &about, log)
	}
	if err != nil {
		return about, err
	}
	return about, errors.Join(t.Close(), z.Close())
}

// addState adds the manifest, the identities and the snapshot, whose path may be empty.
func addState(t *tar.Writer, dir identity.Dir, about About, snapshot string) error {
	text, err := json.MarshalIndent(about, "", "  ")
	if err != nil {
		return err
	}
	if err := addBytes(t, aboutName, append(text, '\n'), about.Made); err != nil {
		return err
	}
	for _, name := range identity.MemberFiles() {
		raw, err := wholefile.Read(filepath.Join(dir.Path(), name))
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err == nil {
			err = addBytes(t, identityPart+name, raw, about.Made)
		}
		if err != nil {
			return err
		}
	}
	if snapshot == "" {
		return nil
	}
	return addFile(t, snapshotName, snapshot, about.Made)
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// takeSnapshot asks the etcd that runs or, where none does, starts it for as long
// as it takes.
func takeSnapshot(ctx context.Context, dir identity.Dir, cluster identity.Cluster, log *slog.Logger) (file string, err error) {
	f, err := os.CreateTemp(dir.Path(), ".snapshot-*")
	if err != nil {
		return "", err
	}
	defer func() {
		if err = errors.Join(err, f.Close()); err != nil {
			err = errors.Join(err, os.Remove(f.Name()))
		}
	}()
	take := func(endpoints []string) error {
		st, err := open(ctx, dir, endpoints, log)
		if err != nil {
			return err
		}
		return errors.Join(st.Snapshot(ctx, f), st.Close())
	}
	lock, err := store.Lock(filepath.Join(dir.Path(), etcdDir+".lock"))
	several := exists(filepath.Join(dir.Path(), OthersFile))
	if errors.Is(err, store.ErrInUse) {
		err := take(listEndpoints(cluster))
		if several && errors.Is(err, store.ErrUnavailable) {
			err = fmt.Errorf("the coordinators have no quorum; stop this coordinator and run the backup again to save its own copy of the state: %w", err)
		}
		return f.Name(), err
	}
	if several && err == nil { // alone it would wait for the others
		return f.Name(), errors.Join(store.Rescue(filepath.Join(dir.Path(), etcdDir), f), lock.Close())
	}
	if err == nil {
		err = lock.Close()
	}
	if err != nil {
		return "", err
	}
	return f.Name(), withEtcd(ctx, dir, cluster.ID, log, take)
}

// listEndpoints returns the URLs of the running etcd. A coordinator stores its own etcd only under loopback, which
// another container with the same volume cannot reach. So this adds the first address that the coordinator advertises.
func listEndpoints(cluster identity.Cluster) []string {
	stored := hostport.FromURLs(cluster.Etcd)
	if len(stored) != 1 || len(cluster.Coordinators) < 2 || !hostport.AllLocal(stored) {
		return cluster.Etcd
	}
	advertised := hostport.WithHost(hostport.Host(cluster.Coordinators[1]), stored[0]) // loopback comes first
	return hostport.URLs(hostport.Union(stored, []string{advertised}))
}

func open(ctx context.Context, dir identity.Dir, endpoints []string, log *slog.Logger) (*store.Store, error) {
	creds, err := dir.Load(identity.SlotCoordinator)
	if err != nil {
		return nil, err
	}
	return store.Open(ctx, store.Config{
		Endpoints: endpoints, Timeout: etcdTimeout, Logger: log,
		TLS: creds.ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}}),
	})
}

// withEtcd runs the data directory's etcd on a free local port while it calls do.
func withEtcd(ctx context.Context, dir identity.Dir, cluster string, log *slog.Logger, do func(endpoints []string) error) error {
	e, err := store.StartEmbedded(ctx, store.EmbeddedConfig{
		Dir: filepath.Join(dir.Path(), etcdDir), Address: "127.0.0.1:0", Cluster: cluster, Logger: log,
		CertFile: dir.CertFile(identity.SlotEtcd), KeyFile: dir.KeyFile(identity.SlotEtcd), CAFile: dir.CAFile(),
	})
	if err != nil {
		return err
	}
	return errors.Join(do(e.Endpoints()), e.Close())
}

func addBytes(t *tar.Writer, name string, content []byte, made time.Time) error {
	if err := t.WriteHeader(&tar.Header{Name: name, Mode: 0o600, Size: int64(len(content)), ModTime: made}); err != nil {
		return err
	}
	_, err := t.Write(content)
	return err
}

func addFile(t *tar.Writer, name, file string, made time.Time) error {
	f, err := os.Open(file)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if err := t.WriteHeader(&tar.Header{Name: name, Mode: 0o600, Size: info.Size(), ModTime: made}); err != nil {
		return err
	}
	_, err = io.Copy(t, f)
	return err
}

// maxEntrySize returns the size limit of an entry in bytes, or 0 for an unknown entry.
func maxEntrySize(name string) int64 {
	switch {
	case name == aboutName:
		return maxAbout
	case name == snapshotName:
		return maxSnapshot
	case path.Dir(name)+"/" == identityPart && slices.Contains(identity.MemberFiles(), path.Base(name)):
		return maxIdentity
	}
	return 0
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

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

	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// Staged is a backup that was unpacked and verified but is not in use yet. Call Adopt
// or Discard.
type Staged struct {
	About
	Dir         identity.Dir
	Deployments int
	Clients     int
	Access      Access // empty unless State is set
}

// Stage reads a backup into a folder in the data directory to, which stays as it
// is. Of a coordinator's state the leases are ended and the plans renewed. Removals
// and revoked tokens that the data directory knows are applied to it. Tokens that it
// cannot confirm are suspended.
func Stage(ctx context.Context, r io.Reader, to identity.Dir, log *slog.Logger) (_ *Staged, err error) {
	path, err := os.MkdirTemp(to.Path(), ".restore-*")
	if err != nil {
		return nil, err
	}
	s := &Staged{}
	defer func() {
		if err != nil {
			err = errors.Join(err, os.RemoveAll(path))
		}
	}()
	if s.Dir, err = identity.OpenDir(path); err != nil {
		return nil, err
	}
	if err := s.unpack(ctx, r); err != nil {
		return nil, fmt.Errorf("read the backup: %w", err)
	}
	cluster, err := s.Dir.Cluster()
	if errors.Is(err, identity.ErrNotJoined) {
		err = errors.New("it contains no identity; use a file that `distorch backup` wrote")
	} else if err == nil && cluster.ID != s.Cluster {
		err = fmt.Errorf("it has an identity of cluster %q, want %q", cluster.ID, s.Cluster)
	}
	if err != nil {
		return nil, fmt.Errorf("read the backup: %w", err)
	}
	if err := wholefile.Bytes(filepath.Join(path, storageversion.File), wholefile.Private, s.Storage.Encode()); err != nil {
		return nil, err
	}
	if !s.State {
		return s, nil
	}
	return s, s.restoreState(ctx, to, log)
}

// restoreState turns the unpacked snapshot into the staged etcd, which will replace that of the directory to.
func (s *Staged) restoreState(ctx context.Context, to identity.Dir, log *slog.Logger) error {
	if err := s.ensureValidCertificates(time.Now()); err != nil {
		return err
	}
	var known store.Revocations
	if cluster, err := to.Cluster(); err == nil && cluster.ID == s.Cluster {
		known = revocationsIn(to, log)
	}
	snapshot := filepath.Join(s.Dir.Path(), snapshotName)
	if err := store.RestoreOver(known, filepath.Join(s.Dir.Path(), etcdDir), snapshot, s.Cluster, log); err != nil {
		return err
	}
	var err error
	if s.Access.Compared, err = known.Covers(snapshot); err != nil {
		return err
	}
	if exists(filepath.Join(to.Path(), OthersFile)) { // The other coordinators may have revoked a token without this one.
		s.Access.Compared = false
	}
	if err := os.Remove(snapshot); err != nil {
		return err
	}
	return withEtcd(ctx, s.Dir, s.Cluster, log, func(endpoints []string) error { return s.renew(ctx, endpoints, known, log) })
}

func (s *Staged) renew(ctx context.Context, endpoints []string, known store.Revocations, log *slog.Logger) error {
	st, err := open(ctx, s.Dir, endpoints, log)
	if err != nil {
		return err
	}
	look := func() error {
		if _, err := st.Storage().Read(ctx, storageversion.Current); err != nil {
			return err
		}
		if err := st.Renew(ctx); err != nil {
			return err
		}
		if err := s.restrictAccess(ctx, st, known); err != nil {
			return err
		}
		specs, err := store.List(ctx, st, store.Specs())
		s.Deployments, s.Clients = len(specs.Entries), len(s.Access.Clients)+len(s.Access.SuspendedClients)
		return err
	}
	return errors.Join(look(), st.Close())
}

func (s *Staged) unpack(ctx context.Context, r io.Reader) error {
	z, err := gzip.NewReader(r)
	if errors.Is(err, io.EOF) || errors.Is(err, gzip.ErrHeader) {
		return fmt.Errorf("this file was not written by `distorch backup`: %w", err)
	}
	if err != nil {
		return err
	}
	for t := tar.NewReader(z); ; {
		h, err := t.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return explainTruncation(err)
		}
		if key, isBlob := blobKey(h); isBlob && s.Blobs {
			if err := s.stageBlob(ctx, key, h, t); err != nil {
				return explainTruncation(err)
			}
			continue
		}
		most := maxEntrySize(h.Name)
		if h.Typeflag != tar.TypeReg || most == 0 || h.Size > most {
			return fmt.Errorf("entry %.80q of %d bytes does not belong in a backup", h.Name, h.Size)
		}
		if h.Name == aboutName {
			if err := s.readAbout(t); err != nil {
				return err
			}
			continue
		}
		if s.Format == 0 {
			return fmt.Errorf("it does not begin with %s", aboutName)
		}
		if err := writeEntry(filepath.Join(s.Dir.Path(), path.Base(h.Name)), t); err != nil {
			return explainTruncation(err)
		}
	}
	if _, err := io.Copy(io.Discard, io.LimitReader(z, 1<<20)); err != nil { // with the checksum of all
		return fmt.Errorf("the file is damaged; copy it again: %w", err)
	}
	if s.State != exists(filepath.Join(s.Dir.Path(), snapshotName)) {
		return fmt.Errorf("%s is missing", snapshotName)
	}
	return nil
}

// explainTruncation adds a hint to the error of a truncated file.
func explainTruncation(err error) error {
	if errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("the file ends too early; copy it again: %w", err)
	}
	return err
}

func (s *Staged) readAbout(r io.Reader) error {
	if err := json.NewDecoder(r).Decode(&s.About); err != nil {
		return fmt.Errorf("%s: %w", aboutName, err)
	}
	s.Storage.Version = max(1, s.Storage.Version)
	if err := s.Storage.Check("it", storageversion.Current); err != nil {
		return err
	}
	if s.Format != format && s.Format != formatWithBlobs {
		return fmt.Errorf("it has format %d, this build reads up to %d; use the version that made it (%.40s), or a newer one", s.Format, formatWithBlobs, s.Version)
	}
	return nil
}

func writeEntry(file string, r io.Reader) error {
	f, err := os.OpenFile(file, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(f, r)
	if err == nil {
		err = f.Sync()
	}
	return errors.Join(err, f.Close())
}

// Discard removes what was read.
func (s *Staged) Discard() error { return os.RemoveAll(s.Dir.Path()) }

// Adopt replaces the contents of the data directory with the backup. It returns the
// folder to which it moved the old contents, or "" if there were none.
func (s *Staged) Adopt(to identity.Dir, now time.Time) (kept string, err error) {
	names := append([]string{etcdDir, OthersFile}, identity.MemberFiles()...)
	aside := nameAsideFolder(to, now)
	// cluster.json goes first and comes last: it says that the rest is there.
	for _, name := range slices.Backward(append(s.staleState(to), names...)) {
		from := filepath.Join(to.Path(), name)
		if _, err := os.Lstat(from); errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if kept == "" {
			if err := os.Mkdir(aside, 0o700); err != nil {
				return "", err
			}
			kept = aside
		}
		if err := os.MkdirAll(filepath.Dir(filepath.Join(aside, name)), 0o700); err != nil {
			return kept, err
		}
		if err := wholefile.Rename(from, filepath.Join(aside, name)); err != nil {
			return kept, err
		}
	}
	if err := s.adoptBlobs(to); err != nil {
		return kept, err
	}
	// The data keeps the backup's storage version, so that the release that made it can start. A newer one migrates it.
	for _, name := range append([]string{storageversion.File}, names...) {
		from := filepath.Join(s.Dir.Path(), name)
		if !exists(from) {
			continue
		}
		if err := wholefile.Rename(from, filepath.Join(to.Path(), name)); err != nil {
			return kept, err
		}
	}
	return kept, s.Discard()
}

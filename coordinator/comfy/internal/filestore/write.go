// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filestore

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

var (
	// ErrTooLarge means that one file exceeds Config.Limit.
	ErrTooLarge = errors.New("larger than the storage limit for all ComfyUI files")
	// errNameInUse means that an upload needs another name.
	errNameInUse = errors.New("the name belongs to other content")
	// errPinnedFiles is a blobstore.ErrFull against which eviction cannot help.
	errPinnedFiles = fmt.Errorf("%w: files that are still needed fill comfy.storage", blobstore.ErrFull)
)

// Claim reserves a name that no other file has or had: the file's own if that is free, else
// ComfyUI's next number, or a number in parentheses.
//
// result is the stored result that f accompanies, as a_00007.png does a_00007.mp4, or zero. Claim prefers its
// number if both belong to one series.
func (s *Store) Claim(ctx context.Context, f, result file) (file, error) {
	if err := s.AwaitIndex(ctx, f); err != nil {
		return file{}, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	wanted := f
	before, n, after, ok := splitNumber(f.Name)
	if ok {
		n = max(n, s.series[seriesKey(f, before)].claimed+1)
		if stem, number, _, isNumbered := splitNumber(result.Name); isNumbered && seriesKey(result, stem) == seriesKey(f, before) {
			n = number
		}
		f.Name = fmt.Sprintf("%s%05d%s", before, n, after)
	}
	for i := 1; s.taken[f] || s.files[f] != nil || s.tombstones.has(f); i++ {
		if ok {
			n++
			f.Name = fmt.Sprintf("%s%05d%s", before, n, after)
			continue
		}
		f.Name = withCopyNumber(wanted.Name, i)
	}
	s.count(f, false)
	s.taken[f] = true
	return f, nil
}

// Release frees a reserved name whose file was not stored. The next claim of its series may get it.
func (s *Store) Release(f file) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.taken, f)
	if before, n, _, ok := splitNumber(f.Name); ok {
		if one := s.series[seriesKey(f, before)]; one.claimed == n && one.stored < n {
			one.claimed--
			s.series[seriesKey(f, before)] = one
		}
	}
}

// Put stores a file durably under a name that Claim has reserved, and then evicts others. size is negative
// if it is unknown. An output is retained for a prompt until its download. Put returns blobstore.ErrExists if an earlier
// dispatcher has written that name meanwhile.
func (s *Store) Put(ctx context.Context, f file, owner, promptID string, content io.Reader, size int64) error {
	draft := Record{Owner: owner, Size: size}
	if f.Type == Output {
		draft.AwaitsDownload, draft.AwaitedBy = true, []string{s.cancelAbandonment(promptID)}
	}
	unlock := s.lockFile(f)
	err := s.create(ctx, f, draft, content)
	unlock()
	if err == nil {
		s.evict(ctx, f)
	}
	return err
}

// create writes the blob and the record of a new name. draft has the fields that do not follow from the content, and
// the size, which is negative if it is unknown. f is locked.
//
// A blob without a record counts as shared, so the record of an owned file is durable before the blob is
// committed. Otherwise both are written at once.
func (s *Store) create(ctx context.Context, f file, draft Record, content io.Reader) error {
	owner, size := draft.Owner, draft.Size
	if size > s.limit {
		return s.tooLarge(f)
	}
	s.keys.assign(f)
	var record *Record
	var recording errgroup.Group
	source := &sourceReader{r: content, size: size, limit: s.limit, recorder: newRecorder()}
	source.atEnd = func() error {
		record = source.recorder.record(owner)
		record.AwaitsDownload, record.AwaitedBy = draft.AwaitsDownload, draft.AwaitedBy
		blob := record.encode()
		recording.Go(func() error {
			return blobstore.Create(ctx, s.blobs, s.recordKey(f), bytes.NewReader(blob), int64(len(blob)))
		})
		if owner == "" {
			return nil
		}
		return recording.Wait()
	}
	blobErr := blobstore.Create(ctx, s.blobs, s.key(f), source, size)
	if blobErr == nil {
		source.finish() // an empty blob may not have been read
	}
	recordErr := recording.Wait()
	err := cmp.Or(source.err, blobErr, recordErr)
	if record != nil && err != nil && !errors.Is(err, blobstore.ErrUnreachable) {
		s.undoCreate(ctx, f, blobErr, recordErr)
	}
	switch {
	case err == nil:
		stored := &storedFile{file: f, size: record.Size, record: record, serial: s.serials.Add(1), retention: retentionNone}
		if record.AwaitsDownload {
			stored.retention, stored.awaitedBy = retentionUntilDownload, record.AwaitedBy
		}
		s.add(stored)
		s.resumeEviction()
	case errors.Is(err, blobstore.ErrExists):
		s.add(&storedFile{file: f}) // the size is set when the record is first read
	case errors.Is(err, ErrTooLarge):
		return s.tooLarge(f)
	}
	return err
}

// undoCreate deletes the blob or the record of a new file after the write of the other one has failed.
func (s *Store) undoCreate(ctx context.Context, f file, blobErr, recordErr error) {
	var err error
	if !errors.Is(blobErr, blobstore.ErrExists) && (blobErr == nil || recordErr == nil) {
		err = s.blobs.Delete(ctx, s.key(f))
	}
	if recordErr == nil && err == nil {
		err = s.blobs.Delete(ctx, s.recordKey(f))
	}
	if err != nil && ctx.Err() == nil {
		s.log.Warn("cannot delete an incomplete comfyui file", "file", PathOf(f), "error", err)
	}
}

func (s *Store) add(stored *storedFile) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.taken, stored.file)
	s.insert(stored, s.order.PushBack)
}

func (s *Store) tooLarge(f file) error {
	return fmt.Errorf("%s is %w: raise comfy.storage, which is %d bytes", PathOf(f), ErrTooLarge, s.limit)
}

// sourceReader records the content of a new file, and calls atEnd before it returns the last bytes.
type sourceReader struct {
	r           io.Reader
	size, limit int64 // size is negative if it is unknown
	recorder    *recorder
	atEnd       func() error // nil once it has been called
	err         error        // of r or atEnd
}

func (s *sourceReader) Read(p []byte) (int, error) {
	n, err := s.r.Read(p)
	_, _ = s.recorder.Write(p[:n]) //nolint:errcheck // it does not fail
	switch read, isEOF := s.recorder.size, errors.Is(err, io.EOF); {
	case err != nil && !isEOF:
		s.err = err
	case read > s.limit:
		s.err = ErrTooLarge
	case isEOF && read < s.size:
		s.err = io.ErrUnexpectedEOF
	case isEOF || read == s.size:
		s.finish()
	}
	if s.err != nil {
		return 0, s.err
	}
	return n, err
}

func (s *sourceReader) finish() {
	if atEnd := s.atEnd; atEnd != nil {
		s.atEnd = nil
		s.err = atEnd()
	}
}

// Upload stores an upload, and returns its name. It reuses a file of the same name and content. A name that has
// or had other content is numbered, unless the owner overwrites it. A full store evicts old files first.
func (s *Store) Upload(ctx context.Context, u *comfy.Upload) (file, error) {
	f := u.FileRef
	if err := s.AwaitIndex(ctx, f); err != nil {
		return file{}, err
	}
	record, err := RecordOf(u.Content)
	if err != nil {
		return file{}, err
	}
	if record.Owner = u.Owner; record.Size > s.limit {
		return file{}, s.tooLarge(f)
	}
	for copies := 0; ; {
		err := s.RetryWhenFull(ctx, func() (int64, error) {
			if _, err := u.Content.Seek(0, io.SeekStart); err != nil {
				return 0, err
			}
			return record.Size, s.uploadAs(ctx, f, record, u.Content, u.Overwrite && copies == 0)
		})
		switch {
		case err == nil:
			s.evict(ctx, f)
			return f, nil
		case errors.Is(err, errNameInUse):
			copies++
			f.Name = withCopyNumber(u.Name, copies)
		case errors.Is(err, blobstore.ErrExists): // that file is indexed now, so the next attempt compares with it
		default:
			return file{}, err
		}
	}
}

// uploadAs stores an upload under exactly the name f, or returns errNameInUse.
func (s *Store) uploadAs(ctx context.Context, f file, record *Record, content io.Reader, overwrite bool) error {
	defer s.lockFile(f)()
	s.mu.Lock()
	isTaken, wasUsed := s.taken[f], s.wasUsed(f)
	s.mu.Unlock()
	if isTaken {
		return errNameInUse
	}
	if !wasUsed {
		if err := s.checkFit(ctx, f, record.Size); err != nil {
			return err
		}
		return s.create(ctx, f, *record, content)
	}
	old, err := s.ensureRecord(ctx, f)
	if IsLost(err) {
		old, err = &Record{Owner: record.Owner}, nil
	}
	switch {
	case err != nil:
		return err
	case old.Digest == record.Digest && (comfy.StoredFile{Owner: old.Owner}).IsUsableBy(record.Owner):
		if _, isStored := s.entry(f); isStored && s.Has(f) && ReadToEnd(s.openVerified(ctx, f, old)) == nil {
			return nil
		}
		record = old // the upload repairs the file
	case !overwrite || old.Owner != record.Owner:
		return errNameInUse
	}
	if err := s.checkFit(ctx, f, record.Size); err != nil {
		return err
	}
	return s.replace(ctx, f, old, record, content)
}

// checkFit returns errPinnedFiles if eviction cannot free enough space for f to have the given size in bytes.
func (s *Store) checkFit(ctx context.Context, f file, size int64) error {
	if _, fits := s.chooseVictims(ctx, s.excess(f, size), func(other file) bool { return other != f }); !fits {
		return s.explainFull(fmt.Errorf("%w, which is %d bytes: raise it, or wait for the queue", errPinnedFiles, s.limit))
	}
	return nil
}

// replace overwrites a name that has been used. f is locked. The record names both contents meanwhile,
// so that the name keeps one of them if the write fails or the process dies.
func (s *Store) replace(ctx context.Context, f file, old, record *Record, content io.Reader) error {
	s.keys.assign(f)
	known, isStored := s.entry(f)
	isChange := isStored && old.Digest != "" && old.Digest != record.Digest
	first := *record
	if isChange {
		first.Previous = old
	}
	if isChange && (known.isBound || s.isPinned(replacedFile(old.Digest))) {
		if err := s.preserve(ctx, f, old); err != nil && !IsLost(err) {
			return err
		}
	}
	s.update(f, func(stored *storedFile) { stored.record = nil })
	if err := blobstore.PutBytes(ctx, s.blobs, s.recordKey(f), first.encode()); err != nil {
		return err
	}
	if err := s.blobs.Put(ctx, s.key(f), content, record.Size); err != nil {
		return err
	}
	s.add(&storedFile{file: f, size: record.Size, record: record, serial: s.serials.Add(1), isBound: known.isBound && !isChange})
	if !isChange {
		return nil
	}
	return blobstore.PutBytes(ctx, s.blobs, s.recordKey(f), record.encode())
}

// preserve copies the content of f to its replacedFile. f is locked.
func (s *Store) preserve(ctx context.Context, f file, record *Record) error {
	content, err := s.openVerified(ctx, f, record)
	if err != nil {
		return err
	}
	defer content.Close()
	replaced := replacedFile(record.Digest)
	defer s.lockFile(replaced)()
	if err := s.blobs.Put(ctx, s.key(replaced), content, record.Size); err != nil {
		return err
	}
	s.add(&storedFile{file: replaced, size: record.Size, modified: time.Now()})
	return nil
}

// Snapshot stores content from elsewhere under its digest, where OpenBound finds it. Unless the store has that
// content already, it calls download, which must pass the content to write.
func (s *Store) Snapshot(ctx context.Context, f comfy.StoredFile, download func(write func(io.Reader) error) error) error {
	kept := replacedFile(f.Digest)
	unlock := s.lockFile(kept)
	if _, isStored := s.entry(kept); isStored {
		s.update(kept, func(stored *storedFile) { stored.modified = time.Now() }) // see replacedGrace
		unlock()
		return nil
	}
	err := s.checkFit(ctx, kept, f.Size)
	if err == nil {
		err = download(func(content io.Reader) error { return s.putVerified(ctx, s.key(kept), f, content) })
	}
	if err == nil {
		s.add(&storedFile{file: kept, size: f.Size, modified: time.Now()})
	}
	if unlock(); err == nil {
		s.evict(ctx, kept)
	}
	return err
}

// putVerified writes a blob. It writes nothing unless the content is that of f.
func (s *Store) putVerified(ctx context.Context, key string, f comfy.StoredFile, content io.Reader) error {
	source := &sourceReader{r: io.LimitReader(content, f.Size), size: f.Size, limit: f.Size, recorder: newRecorder()}
	source.atEnd = func() error {
		if source.recorder.record("").Digest != f.Digest {
			return fmt.Errorf("%s changed while it was copied", PathOf(f.File))
		}
		return nil
	}
	return s.blobs.Put(ctx, key, source, f.Size)
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy/internal/documents"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/store/records"
)

const (
	firstStoreDelay = 100 * time.Millisecond
	maxStoreDelay   = 5 * time.Second
	collectInterval = time.Second
	sweepInterval   = time.Hour
	// readTimeout limits the read of one document for a listing, and a probe of the blob store.
	readTimeout = 5 * time.Second
	// probeKey names a blob that is never written.
	probeKey = "times/probe"
)

// errTermEnded is the error of a write during which the server stopped. Its outcome is unknown.
var errTermEnded = errors.New("the coordinator stopped dispatching, and the change may or may not be stored")

// recordError is a write that the database refused.
type recordError struct{ error }

func (e recordError) Unwrap() error { return e.error }

// storage is the queue's access to its records and blobs. It is safe for concurrent use.
type storage struct {
	records records.Store
	blobs   blobstore.Store
	files   FileStore
	log     *slog.Logger
	// isDurable is false if the records are in memory, so that no later server can adopt a run.
	isDurable bool

	writer                    *records.Writer // set by beginTerm
	bodyFolder, historyFolder *documents.Folder
}

func newStorage(cfg Config) *storage {
	_, isInMemory := cfg.Records.(*records.Memory)
	documentBlobs := cfg.Blobs
	if isInMemory { // A sweep would delete the documents of a durable queue in Config.Blobs.
		documentBlobs = blobstore.NewMemory()
	}
	return &storage{
		records: cfg.Records, blobs: cfg.Blobs, files: cfg.Backend, log: cfg.Log, isDurable: !isInMemory,
		bodyFolder: documents.NewFolder(documentBlobs, bodiesPrefix), historyFolder: documents.NewFolder(documentBlobs, historyPrefix),
	}
}

// beginTerm allows writes until ctx ends. It calls stop if another server takes the queue over.
func (s *storage) beginTerm(ctx context.Context, stop context.CancelCauseFunc) {
	s.writer = records.NewWriter(func(changes []records.Change) error {
		err := s.records.Commit(ctx, changes)
		if errors.Is(err, records.ErrFenced) {
			stop(err)
		}
		switch {
		case err == nil:
			return nil
		case ctx.Err() != nil:
			return fmt.Errorf("%w: %w", errTermEnded, err)
		}
		return recordError{err}
	})
}

// putDocument stores a document. If the blob store is full, it evicts old files first.
func (s *storage) putDocument(ctx context.Context, folder *documents.Folder, document []byte) (digest documents.Digest, err error) {
	err = s.files.RetryWhenFull(ctx, int64(len(document)), func() (err error) {
		digest, err = folder.Put(ctx, document)
		return err
	})
	return digest, err
}

// isOutage reports whether a failed read concerns the whole blob store. A service can answer with
// the same error for one object, so it probes another key.
func (s *storage) isOutage(ctx context.Context, err error) bool {
	if !errors.Is(err, blobstore.ErrUnreachable) && !errors.Is(err, context.DeadlineExceeded) {
		return false
	}
	return s.probe(ctx) != nil
}

// probe returns an error that matches blobstore.ErrUnreachable if the blob store does not answer.
func (s *storage) probe(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	switch _, err := blobstore.GetBytes(ctx, s.blobs, probeKey); {
	case errors.Is(err, blobstore.ErrUnreachable):
		return err
	case ctx.Err() != nil:
		return fmt.Errorf("%w: %s does not answer within %s", blobstore.ErrUnreachable, s.blobs, readTimeout)
	}
	return nil
}

// readEach calls read for the indexes, in parallel and each with a timeout. It passes the failure of a
// single blob to skip. It returns an error only if ctx ends or the whole store is unreachable.
func (s *storage) readEach(ctx context.Context, indexes []int, read func(context.Context, int) error, skip func(int, error)) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(parallelReads)
	for _, i := range indexes {
		g.Go(func() error {
			if err := ctx.Err(); err != nil {
				return err
			}
			limited, cancel := context.WithTimeout(ctx, readTimeout)
			defer cancel()
			err := read(limited, i)
			if err == nil || ctx.Err() != nil || s.isOutage(ctx, err) {
				return err
			}
			skip(i, err)
			return nil
		})
	}
	return g.Wait()
}

// retry calls fn with exponential backoff until it succeeds. It fails only when ctx has ended.
func (s *storage) retry(ctx context.Context, what string, fn func() error) error {
	delay := backoff.Retry{First: firstStoreDelay, Max: maxStoreDelay}
	for {
		err := fn()
		if err == nil {
			return nil
		}
		if ctx.Err() == nil {
			s.log.Warn("cannot use the queue's storage; retrying", "operation", what, "error", err)
		}
		if !delay.Wait(ctx) {
			return err
		}
	}
}

// collectBlobs deletes the blobs that no record names, until ctx ends.
func (s *storage) collectBlobs(ctx context.Context) {
	confirm := func() error { return s.writer.Submit(records.Change{Key: sweepKey}).Wait() }
	var swept time.Time
	for backoff.Sleep(ctx, collectInterval) {
		isSweepDue := time.Since(swept) >= sweepInterval
		for _, folder := range []*documents.Folder{s.bodyFolder, s.historyFolder} {
			err := folder.Collect(ctx)
			if err == nil && isSweepDue {
				swept, err = time.Now(), folder.Sweep(ctx, confirm)
			}
			if err != nil && ctx.Err() == nil {
				s.log.Warn("cannot delete unused blobs of the queue", "error", err)
			}
		}
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"errors"
	"io"

	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

// CheckSpace implements comfy.Backend.
func (p *Pool) CheckSpace() error { return p.store.CheckSpace() }

// announceSpace wakes the dispatcher when the store has space again.
func (p *Pool) announceSpace() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.notify()
}

// retryWhileFull repeats the copy of a result with exponential backoff while the disk or the bucket is full. The
// result stays on the worker meanwhile.
func (r *run) retryWhileFull(ctx context.Context, op func() error) error {
	defer r.sink.ReportStall(nil)
	for delay := r.pool.cfg.Poll / 4; ; delay = min(2*delay, maxDelay) {
		err := op()
		if !errors.Is(err, blobstore.ErrFull) {
			return err
		}
		r.sink.ReportStall(err)
		if err := r.pause(ctx, delay); err != nil {
			return err
		}
	}
}

// download is the body of a response with a range of a stored file. Close reports its progress to the store.
type download struct {
	content io.ReadCloser // positioned at start
	store   *filestore.Store
	file    file

	start, end int64 // of the range
	read       int64 // in bytes
	sent       int64 // bytes that were read before the last Read, and which the caller has thus passed on
}

func (d *download) Read(p []byte) (int, error) {
	d.sent = d.read
	left := d.end - d.start - d.read
	if left == 0 {
		return 0, io.EOF
	}
	n, err := d.content.Read(p[:min(int64(len(p)), left)])
	d.read += int64(n)
	return n, err
}

func (d *download) Close() error {
	d.store.NoteSent(d.file, d.start, d.start+d.sent)
	return d.content.Close()
}

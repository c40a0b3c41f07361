// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/cut"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	// valuesOutput is the ui output in which sendClass reports its file.
	valuesOutput = "distorch_values"
	// valuesFolder is the subfolder of a worker's input folder that receiveClass reads and cleans.
	valuesFolder = "distorch-values"
	// maxPieceBytes is the size of one upload. ComfyUI refuses more than 100 MB by default.
	maxPieceBytes = 64 << 20
)

var errValuesTooLarge = errors.New("the values that cross between workers in this prompt exceed comfy.storage; raise it, or assign the nodes so that smaller values cross")

// valueSpool keeps the values of one prompt in temporary files. It is safe for concurrent use.
type valueSpool struct {
	dir   string // empty: the system's folder for temporary files
	limit int64  // in bytes, for all values
	used  atomic.Int64

	mu    sync.Mutex
	files []*os.File
}

// spooledValue is the opaque file of one value. The zero value stands for a blocked output.
type spooledValue struct {
	file *os.File
	size int64
	sum  []byte // SHA-256
}

// create returns a new file. Where the system allows it the file has no name, so that it does
// not outlive a killed process.
func (s *valueSpool) create() (*os.File, error) {
	if s.dir != "" {
		if err := os.MkdirAll(s.dir, 0o700); err != nil {
			return nil, err
		}
	}
	f, err := os.CreateTemp(s.dir, "value-*"+filestore.PartialSuffix)
	if err != nil {
		return nil, err
	}
	_ = os.Remove(f.Name()) //nolint:errcheck // Windows refuses, and close removes it
	s.mu.Lock()
	defer s.mu.Unlock()
	s.files = append(s.files, f)
	return f, nil
}

// close deletes all values.
func (s *valueSpool) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, f := range s.files {
		_ = f.Close()           //nolint:errcheck // its content is not needed
		_ = os.Remove(f.Name()) //nolint:errcheck // usually create has removed it
	}
}

// Write counts bytes against the limit.
func (s *valueSpool) Write(b []byte) (int, error) {
	if s.used.Add(int64(len(b))) > s.limit {
		return 0, errValuesTooLarge
	}
	return len(b), nil
}

// download copies a value from the worker that has computed it.
func (s *valueSpool) download(ctx context.Context, l *lease, theirs file) (*spooledValue, error) {
	ctx, stalled, end := l.copier().transfer(ctx)
	defer end()
	resp, err := l.worker.api.view(ctx, theirs)
	if err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return nil, &statusError{"/api/view", resp.StatusCode, nil}
	}
	f, err := s.create()
	if err != nil {
		return nil, err
	}
	sum := sha256.New()
	size, err := io.Copy(io.MultiWriter(s, f, sum), &progressReader{resp.Body, stalled, l.pool.cfg.Silence})
	if err != nil {
		if f.Truncate(0) == nil {
			s.used.Add(-size)
		}
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	return &spooledValue{file: f, size: size, sum: sum.Sum(nil)}, nil
}

// upload gives a value to a worker in pieces, and returns the input of receiveClass.
// The names come from the content, so ComfyUI's cache skips the nodes below an unchanged value.
// They also depend on the worker, because two ComfyUIs may share one input folder.
func (v *spooledValue) upload(ctx context.Context, l *lease, pieceBytes int64) (string, error) {
	ctx, stalled, end := l.copier().transfer(ctx)
	defer end()
	stem := sha256.Sum256(append([]byte(l.Worker()), v.sum...))
	var names []string
	for offset := int64(0); offset < v.size; offset += pieceBytes {
		f := file{Type: kindInput, Subfolder: valuesFolder, Name: fmt.Sprintf("%x-%d.safetensors", stem[:20], len(names))}
		piece := io.NewSectionReader(v.file, offset, min(pieceBytes, v.size-offset))
		theirs, err := l.worker.api.upload(ctx, "/api/upload/image", f, true, nil, &progressReader{piece, stalled, l.pool.cfg.Silence})
		if err != nil {
			return "", cmp.Or(context.Cause(ctx), err)
		}
		names = append(names, path.Join(valuesFolder, theirs.Name))
	}
	return strings.Join(names, "\n"), nil
}

// transferError classifies a failed transfer as an interrupt, a failed prompt or a lost worker.
func (r *partRun) transferError(ctx context.Context, v cut.Value, err error) error {
	if errors.Is(err, comfy.ErrInterrupted) || ctx.Err() != nil {
		return err
	}
	text := fmt.Sprintf("cannot transfer output %d of node %s between worker %s and the coordinator", v.Slot, v.Node, r.lease.Worker())
	_, isFinal := errors.AsType[*fs.PathError](err) // the coordinator's own disk
	if s, ok := errors.AsType[*statusError](err); ok {
		isFinal = s.status != http.StatusNotFound && !isGatewayRefusal(err)
		if s.status == http.StatusRequestEntityTooLarge {
			err = fmt.Errorf("%w; let that ComfyUI (--max-upload-size) and any proxy before it accept 100 MB", err)
		}
	}
	if isFinal || errors.Is(err, errValuesTooLarge) {
		return &comfy.PromptError{Node: v.Node, Type: "TransferFailed", Message: text + ": " + err.Error()}
	}
	// The pool needs a moment to notice a dead worker. Without it the retry would choose the same one.
	backoff.Sleep(ctx, r.lease.pool.cfg.Poll)
	return r.lease.reportLoss(fmt.Errorf("%s: %w", text, err), position{})
}

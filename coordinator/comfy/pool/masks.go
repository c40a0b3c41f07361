// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
)

// maskTimeout limits one worker's attempt to apply a mask.
const maskTimeout = 2 * time.Minute

// uploadMask stores the image u.Original with the alpha channel of u.Content. A worker combines the two,
// because the coordinator decodes no images. The original is a stored file, or else a worker's own.
func (p *Pool) uploadMask(ctx context.Context, u *comfy.Upload) (file, error) {
	original, record, err := p.store.OpenWithRecord(ctx, *u.Original)
	switch {
	case err == nil:
		defer original.Close()
		if u.Owner != "" && !(comfy.StoredFile{Owner: record.Owner}).IsUsableBy(u.Owner) {
			return u.FileRef, nil // as for a missing original
		}
	case !errors.Is(err, fs.ErrNotExist):
		return file{}, err
	case !p.mayBeOwnFile(*u.Original) || u.Owner != "" && u.Original.Type != kindInput: // a worker's results may be other clients'
		return u.FileRef, nil
	default:
		original = nil
	}
	combined, err := os.CreateTemp(p.cfg.Dir, "mask-*"+filestore.PartialSuffix)
	if err != nil {
		return file{}, err
	}
	defer func() { _ = errors.Join(combined.Close(), os.Remove(combined.Name())) }() //nolint:errcheck // a leftover is harmless

	workers := p.liveWorkers()
	var failure error
	if len(workers) == 0 {
		failure = &comfy.NoWorkerError{}
	}
	for _, w := range workers { // in the order of View, so that the mask is on the image that the user saw
		size, err := w.applyMask(ctx, u, original, combined)
		if err == nil {
			return p.store.Upload(ctx, &comfy.Upload{FileRef: u.FileRef, Overwrite: u.Overwrite, Owner: u.Owner, Content: combined, Size: size})
		}
		if !errors.Is(err, errNoOriginal) {
			failure = fmt.Errorf("worker %s: %w", w.registration.Name, err)
		}
	}
	if failure != nil {
		return file{}, fmt.Errorf("apply a mask to %s: %w", filestore.PathOf(*u.Original), failure)
	}
	return u.FileRef, nil // ComfyUI also answers 200 and stores nothing if the original is missing
}

var errNoOriginal = errors.New("the worker does not have the original image")

// applyMask replaces the content of out by the combined image, rewinds out and returns its size.
// A nil original means the worker's own file.
func (w *worker) applyMask(ctx context.Context, u *comfy.Upload, original io.ReadSeeker, out *os.File) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, maskTimeout)
	defer cancel()
	source, err := w.provideOriginal(ctx, *u.Original, original)
	if err != nil {
		return 0, err
	}
	if strings.HasSuffix(source.Name, "]") { // ComfyUI removes one annotation
		source.Name += " [" + source.Type + "]"
	}
	ref, err := json.Marshal(map[string]string{"filename": source.Name, "subfolder": source.Subfolder, "type": source.Type})
	if err = errors.Join(err, rewind(u.Content), rewind(out), out.Truncate(0)); err != nil {
		return 0, err
	}
	result, err := w.api.upload(ctx, "/api/upload/mask", scratchName(u.Name), true, map[string]string{"original_ref": string(ref)}, u.Content)
	if err != nil {
		return 0, err
	}
	resp, err := w.api.view(ctx, result)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return 0, &statusError{"/api/view", resp.StatusCode, nil}
	}
	size, err := io.Copy(out, io.LimitReader(resp.Body, w.pool.cfg.Storage+1)) // the store refuses the excess
	return size, errors.Join(err, rewind(out))
}

// provideOriginal returns the name under which the worker has the original. It sends content unless that is nil.
func (w *worker) provideOriginal(ctx context.Context, f file, content io.ReadSeeker) (file, error) {
	if content == nil {
		info, _, err := w.statFile(ctx, f, ownFile{}, "", 0)
		if err == nil && !info.exists {
			err = errNoOriginal
		}
		return f, err
	}
	if err := rewind(content); err != nil {
		return f, err
	}
	return w.api.upload(ctx, "/api/upload/image", scratchName(f.Name), true, nil, content)
}

// scratchName returns a temporary file on a worker that no concurrent request uses. It keeps the extension
// of name, by which ComfyUI chooses the image format.
func scratchName(name string) file {
	_, ext := filestore.SplitExtension(name)
	return filestore.StorableName(file{Type: kindTemp, Subfolder: "distorch", Name: rand.Text() + ext}, true)
}

func rewind(s io.Seeker) error {
	_, err := s.Seek(0, io.SeekStart)
	return err
}

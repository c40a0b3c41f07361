// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path"
	"path/filepath"
	"strings"

	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// uploadBatchInput is POST /v1/batch-inputs. With the parameter name, the body is the file itself.
func (s *Server) uploadBatchInput(w http.ResponseWriter, r *http.Request) error {
	if q := r.URL.Query(); q.Has("name") {
		return s.uploadRawBatchInput(w, r, q.Get("name"))
	}
	var u batch.Upload
	if err := s.readBatchJSON(w, r, s.cfg.maxBufferedBytes()/3*4+4096, &u); err != nil { // base64
		return err
	}
	sum := sha256.Sum256(u.Content)
	return s.storeBatchInput(w, r, u.Name, sum[:], &Upload{Content: bytes.NewReader(u.Content), Size: int64(len(u.Content))})
}

// uploadRawBatchInput receives a file of up to Config.MaxUploadBytes through a temporary file.
func (s *Server) uploadRawBatchInput(w http.ResponseWriter, r *http.Request, name string) error {
	tooLarge := &batchError{http.StatusRequestEntityTooLarge, "too_large", fmt.Errorf("the file is larger than the limit of %d bytes; raise comfy.max_upload_size", s.cfg.MaxUploadBytes)}
	if r.ContentLength > s.cfg.MaxUploadBytes {
		return tooLarge
	}
	if err := s.uploads.Acquire(r.Context(), 1); err != nil {
		return err
	}
	defer s.uploads.Release(1)
	file, err := os.CreateTemp(filepath.Join(s.cfg.Dir, "tmp"), "upload-*")
	if err != nil {
		return err
	}
	defer (&form{file: file}).close()
	hash := sha256.New()
	size, err := io.Copy(io.MultiWriter(file, hash), s.bodyOf(w, r, s.cfg.MaxUploadBytes))
	if _, ok := errors.AsType[*http.MaxBytesError](err); ok {
		return tooLarge
	}
	if _, isDisk := errors.AsType[*fs.PathError](err); isDisk {
		return err
	}
	if err != nil {
		return badBatch(fmt.Errorf("cannot read the request's body: %w", err))
	}
	if _, err := file.Seek(0, io.SeekStart); err != nil {
		return err
	}
	return s.storeBatchInput(w, r, name, hash.Sum(nil), &Upload{Content: file, Size: size})
}

// storeBatchInput stores the content of u, whose SHA-256 is sum, and answers with its name. That name includes
// the digest, so a changed image makes a different batch, and no other client's file is replaced.
func (s *Server) storeBatchInput(w http.ResponseWriter, r *http.Request, name string, sum []byte, u *Upload) error {
	if (FileRef{Name: name, Type: "input"}).Check() != nil || len(name) > maxBatchNameBytes || u.Size == 0 {
		return badBatch(fmt.Errorf("cannot store %s: give a file name of at most %d bytes without a folder, and its content", plaintext.Quote(name), maxBatchNameBytes))
	}
	extension := path.Ext(name)
	u.FileRef = FileRef{Name: fmt.Sprintf("%s-%x%s", strings.TrimSuffix(name, extension), sum[:4], extension), Type: "input"}
	u.Owner = fileOwner(r.Context())
	ref, err := s.cfg.Backend.Upload(r.Context(), u)
	if errors.Is(err, ErrBadFile) {
		return badBatch(fmt.Errorf("cannot store %s: %w; rename the file", plaintext.Quote(name), err))
	}
	if err == nil {
		farmJSON(w, http.StatusOK, batch.Upload{Name: ref.Name})
	}
	return err
}

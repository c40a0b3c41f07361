// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"errors"
	"io"
	"io/fs"
	"math"
	"net/http"
	"slices"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/uploads"
	"github.com/distorch/distorch/internal/base/digestdir"
)

// maxDrainBytes bounds the rest of a refused file that is read before the answer. A client that is
// still sending would otherwise see a reset connection instead of the error.
const maxDrainBytes = 2 << 30

// withUpload adapts a handler of a route below /v1/uploads, and converts the errors of the store.
func (s *Server) withUpload(serve func(http.ResponseWriter, *http.Request, uploads.Key) error) func(http.ResponseWriter, *http.Request, Client) error {
	return func(w http.ResponseWriter, r *http.Request, c Client) error {
		if s.cfg.Uploads == nil {
			return noRoute(r)
		}
		if err := c.requireScope(coordinator.ScopeRecord); err != nil {
			return err
		}
		switch err := serve(w, r, uploads.Key{Client: c.Name, ID: r.PathValue("id")}); {
		case errors.Is(err, uploads.ErrQuota):
			return fail(CodeQuotaExceeded, "%v", err)
		case errors.Is(err, digestdir.ErrFull):
			return fail(CodeNoSpace, "%v", err)
		case errors.Is(err, uploads.ErrNotReserved):
			return fail(CodeNotFound, "%v", err)
		case errors.Is(err, uploads.ErrInvalid), errors.Is(err, digestdir.ErrMismatch):
			return fail(CodeBadRequest, "%v", err)
		case errors.As(err, new(*fs.PathError)):
			return fail(CodeNoSpace, "the coordinator cannot store the weights: %v; check its disk", err)
		default:
			return err
		}
	}
}

func (s *Server) reserveUpload(w http.ResponseWriter, r *http.Request, key uploads.Key) error {
	var body struct {
		Bytes int64    `json:"bytes"`
		Files []string `json:"files"`
	}
	if err := s.readJSON(w, r, "a reservation", &body); err != nil {
		return err
	}
	if body.Bytes <= 0 || slices.ContainsFunc(body.Files, func(d string) bool { return !isDigest(d) }) {
		return fail(CodeBadRequest, "a reservation needs the total bytes of its files, and each SHA-256 as 64 lower-case hexadecimal digits")
	}
	absent, err := s.cfg.Uploads.Reserve(r.Context(), key, body.Bytes, body.Files)
	if err != nil {
		return err
	}
	writeJSON(w, http.StatusOK, map[string]any{"missing": append([]string{}, absent...)})
	return nil
}

func (s *Server) putUploadFile(w http.ResponseWriter, r *http.Request, key uploads.Key) error {
	digest, err := blobName(r)
	if err != nil {
		return err
	}
	n, err := length(r, "a file of weights", math.MaxInt64) // the reservation bounds it
	if err != nil {
		return err
	}
	body := s.pacedBody(w, r, n)
	if err := s.cfg.Uploads.Put(r.Context(), key, digest, n, body); err != nil {
		if isBodyBroken := errors.As(err, new(*Error)); !isBodyBroken {
			_, _ = io.CopyN(io.Discard, body, maxDrainBytes) // err is the cause
		}
		return err
	}
	writeJSON(w, http.StatusOK, map[string]any{"sha256": digest, "bytes": n})
	return nil
}

func (s *Server) endUpload(w http.ResponseWriter, _ *http.Request, key uploads.Key) error {
	s.cfg.Uploads.End(key)
	writeJSON(w, http.StatusOK, struct{}{})
	return nil
}

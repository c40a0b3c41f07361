// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/digestdir"
	"github.com/distorch/distorch/internal/base/filecache"
	"github.com/distorch/distorch/model/safetensors"
)

// Blobs is the cache of files that clients upload. Each is named by its SHA-256, and the least recently
// used is evicted first.
type Blobs struct{ cache *filecache.Cache }

const (
	arrivingPrefix = "arriving-"
	// touchEvery is the precision with which the order of use survives a restart.
	touchEvery = time.Minute
)

// OpenBlobs opens or creates the cache in dir. The limit is in bytes.
func OpenBlobs(dir string, limit int64) (*Blobs, error) {
	cache, err := filecache.Open(filecache.Config{Dir: dir, Limit: limit, Temp: arrivingPrefix + "*", Owns: isDigest})
	if err != nil {
		return nil, fmt.Errorf("folder of blobs: %w", err)
	}
	return &Blobs{cache}, nil
}

func isDigest(s string) bool { return digestdir.Check(s) == nil }

// Use returns a blob's file and marks it as used. The file may be evicted at any time afterwards:
// open it at once, and treat a missing file as a missing blob.
func (b *Blobs) Use(digest string) (path string, bytes int64, ok bool) {
	if bytes, ok = b.cache.Use(digest, touchEvery); ok {
		path = b.cache.Path(digest)
	}
	return path, bytes, ok
}

// Path is Use for LoRAs.Ensure: a blob that is not there is an error.
func (b *Blobs) Path(digest string) (string, error) {
	path, _, ok := b.Use(digest)
	if !ok {
		return "", missing(digest)
	}
	return path, nil
}

func missing(digests ...string) *Error {
	slices.Sort(digests)
	return &Error{CodeMissingBlobs, "the blob store does not have, or has evicted, blob " + strings.Join(digests, ", ") + "; send it with PUT /v1/blobs/SHA256 and repeat the request", map[string]any{"missing": digests}}
}

// Put stores n bytes of body under their digest, after checking the digest and the safetensors header.
func (b *Blobs) Put(digest string, n int64, body io.Reader) error {
	err := b.cache.Put(digest, n, func(w io.Writer) error {
		_, err := io.CopyBuffer(w, body, make([]byte, min(n, chunkBytes)))
		return err
	}, func(f *os.File, bytes int64, got string) error {
		switch {
		case bytes != n:
			return fail(CodeBadRequest, "the body ends after %d of its %d bytes", bytes, n)
		case got != digest:
			return fail(CodeBadRequest, "the body's SHA-256 is %s, but the URL says %s; the body was damaged in transit, or the URL is that of another file", got, digest)
		}
		return isSafetensors(f.Name())
	})
	switch e, known := errors.AsType[*Error](err); {
	case known:
		return e
	case errors.Is(err, filecache.ErrFull):
		return fail(CodeBusy, "uploads in progress fill the blob store; send the blob again later")
	case errors.As(err, new(*os.LinkError)) && b.cache.Has(digest): // uploaded twice, and Windows cannot replace an open file
		return nil
	case err != nil:
		return storeError(err)
	}
	return nil
}

func isSafetensors(path string) error {
	f, err := safetensors.Open(path)
	if err != nil {
		if format, ok := errors.AsType[*safetensors.FormatError](err); ok {
			return fail(CodeBadRequest, "the blob is not a valid safetensors file: %v", format)
		}
		return storeError(err)
	}
	return f.Close()
}

func storeError(err error) error {
	return &Error{CodeUnavailable, "the coordinator cannot store the blob: " + err.Error(), nil}
}

func blobName(r *http.Request) (string, error) {
	digest := r.PathValue("sha256")
	if !isDigest(digest) {
		return "", fail(CodeBadRequest, "blob %.80q: the name must be its SHA-256, as 64 lower-case hexadecimal digits", digest)
	}
	return digest, nil
}

func (s *Server) putBlob(w http.ResponseWriter, r *http.Request, _ Client) error {
	digest, err := blobName(r)
	if err != nil {
		return err
	}
	n, err := length(r, "a blob", s.limits.BlobBytes)
	if err != nil {
		return err
	}
	code := http.StatusOK
	body := s.pacedBody(w, r, n)
	if _, _, there := s.blobs.Use(digest); there {
		if _, err := io.Copy(io.Discard, body); err != nil { // so that the connection can be used again
			return err
		}
	} else {
		if err := s.blobs.Put(digest, n, body); err != nil {
			return err
		}
		code = http.StatusCreated
	}
	writeJSON(w, code, map[string]any{"sha256": digest, "bytes": n})
	return nil
}

func (s *Server) headBlob(w http.ResponseWriter, r *http.Request, _ Client) error {
	digest, err := blobName(r)
	if err != nil {
		return err
	}
	_, bytes, ok := s.blobs.Use(digest)
	if !ok {
		return missingBlob(digest)
	}
	w.Header().Set("Content-Length", strconv.FormatInt(bytes, 10))
	w.WriteHeader(http.StatusOK)
	return nil
}

func missingBlob(digest string) error {
	return fail(CodeNotFound, "the blob store does not have, or has evicted, blob %s; send it with PUT /v1/blobs/SHA256", digest)
}

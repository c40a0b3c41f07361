// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
	"github.com/distorch/distorch/internal/base/filecache"
	"github.com/distorch/distorch/internal/base/wholefile"
)

const (
	maxCacheBytes = 1 << 30 // total size of the cached responses
	maxPageBytes  = 64 << 20
)

// workerCache stores the node classes and pages of scaled workers on disk, for the time when none of them runs.
type workerCache struct {
	dir   string
	pages *filecache.Cache // their responses to GET requests
}

// openWorkerCache opens the cache, with the entries of earlier processes.
func openWorkerCache(dir string) (*workerCache, error) {
	pages, err := filecache.Open(filecache.Config{
		Dir: filepath.Join(dir, "pages", kindOutput), Limit: maxCacheBytes, Temp: "*" + filestore.PartialSuffix, Owns: func(string) bool { return true },
	})
	if err != nil {
		return nil, err
	}
	return &workerCache{dir: dir, pages: pages}, nil
}

func (m *workerCache) file() string { return filepath.Join(m.dir, "nodes") }

// scaledRegistration names the worker that stands for the scaled ones.
func scaledRegistration() Registration { return Registration{Name: "at rest", Scaled: true} }

// restoreCachedWorker sets p.cachedWorker from the cache.
func (p *Pool) restoreCachedWorker() error {
	encoded, err := wholefile.Read(p.cache.file())
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	w, err := p.decodeDescription(encoded)
	if err != nil {
		return fmt.Errorf("%s: %w", p.cache.file(), err)
	}
	p.cachedWorker = w.copyDescription(scaledRegistration())
	return nil
}

// cacheWorker stores the description of a scaled worker if it has changed.
func (p *Pool) cacheWorker(w *worker, objectInfo []byte) {
	p.mu.Lock()
	if p.cache == nil || !w.registration.Scaled || p.cachedWorker != nil && p.cachedWorker.describesSame(w) {
		p.mu.Unlock()
		return
	}
	p.cachedWorker = w.copyDescription(scaledRegistration())
	encoded, err := w.encodeDescription(objectInfo)
	p.mu.Unlock()
	if err == nil {
		err = wholefile.Bytes(p.cache.file(), wholefile.Private, encoded)
	}
	if err != nil {
		p.log.Warn("cannot cache the node classes of comfyui workers", "error", err)
	}
}

// Knows reports whether the node classes of a scaled worker are cached.
func (p *Pool) Knows() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.cachedWorker != nil
}

// Resting reports whether no scaled worker is connected.
func (p *Pool) Resting() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return !slices.ContainsFunc(p.liveWorkersLocked(), func(w *worker) bool { return w.registration.Scaled })
}

// pageHeaders returns the headers that are cached with a response.
func pageHeaders() []string {
	return []string{"Content-Type", "Cache-Control", "Last-Modified", "Etag", "Content-Disposition", "Content-Security-Policy"}
}

// pageFile returns the name of a cached response. A route has one name with and without the prefix /api.
func pageFile(path string, q url.Values) string {
	sum := sha256.Sum256([]byte(strings.TrimPrefix(path, "/api") + "?" + q.Encode()))
	return hex.EncodeToString(sum[:])
}

// storePage caches the response for a path, and returns it with its body still readable.
func (m *workerCache) storePage(path string, q url.Values, resp *http.Response) (*http.Response, error) {
	if m == nil || resp.StatusCode != http.StatusOK || resp.ContentLength > maxPageBytes {
		return resp, nil
	}
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxPageBytes+1))
	if err != nil {
		closeBody(resp)
		return nil, err
	}
	rest := resp.Body
	resp.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(body), rest), rest}
	if len(body) > maxPageBytes {
		return resp, nil
	}
	headers := map[string]string{}
	for _, name := range pageHeaders() {
		if v := resp.Header.Get(name); v != "" {
			headers[name] = v
		}
	}
	head, err := json.Marshal(headers)
	if err != nil {
		return resp, nil //nolint:nilerr // strings can always be encoded
	}
	f, content := pageFile(path, q), slices.Concat(head, []byte("\n"), body)
	if sum, err := m.pages.Digest(f); err == nil && sum == fmt.Sprintf("%x", sha256.Sum256(content)) {
		return resp, nil
	}
	fill := func(w io.Writer) error {
		_, err := w.Write(content)
		return err
	}
	_ = m.pages.Put(f, 0, fill, func(*os.File, int64, string) error { return nil }) //nolint:errcheck // a full disk must not fail the request
	return resp, nil
}

// loadPage returns the cached response to a GET, or nil.
func (m *workerCache) loadPage(path string, q url.Values) *http.Response {
	if m == nil {
		return nil
	}
	name := pageFile(path, q)
	m.pages.Use(name, math.MaxInt64)
	r, err := m.pages.Open(name)
	if err != nil {
		return nil
	}
	defer r.Close()
	raw, err := io.ReadAll(r)
	head, body, found := bytes.Cut(raw, []byte("\n"))
	var headers map[string]string
	if err != nil || !found || json.Unmarshal(head, &headers) != nil {
		return nil
	}
	resp := newResponse(http.StatusOK, "", body)
	for name, v := range headers {
		resp.Header.Set(name, v)
	}
	return resp
}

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

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/internal/base/filecache"
	"github.com/distorch/distorch/internal/base/wholefile"
)

const (
	maxPages     = 1 << 30 // bytes of answers that are kept
	maxPageBytes = 64 << 20
)

// workerCache is what workers that come and go with the queue have said, for the time in
// which none of them is there. It outlives the process.
type workerCache struct {
	dir   string
	pages *filecache.Cache // their answers to GETs
}

// openWorkerCache finds what an earlier process kept.
func openWorkerCache(dir string) (*workerCache, error) {
	pages, err := filecache.Open(filecache.Config{
		Dir: filepath.Join(dir, "pages", kindOutput), Limit: maxPages, Temp: "*" + partial, Owns: func(string) bool { return true },
	})
	if err != nil {
		return nil, err
	}
	return &workerCache{dir: dir, pages: pages}, nil
}

// cachedWorker is what a file says of a worker before its answer to /object_info.
type cachedWorker struct {
	Stats   comfy.SystemStats              `json:"stats"`
	Renamed map[string][]comfy.Replacement `json:"renamed,omitempty"`
	Sizes   []modelSize                    `json:"sizes,omitempty"`
}

type modelSize struct {
	Input string `json:"input"`
	Name  string `json:"name"`
	Bytes int64  `json:"bytes"`
}

func (m *workerCache) file() string { return filepath.Join(m.dir, "nodes") }

// save keeps what a worker said.
func (m *workerCache) save(k cachedWorker, objectInfo []byte) error {
	head, err := json.Marshal(k)
	if err != nil {
		return err
	}
	return wholefile.Write(m.file(), wholefile.Private, func(w io.Writer) error {
		_, err := w.Write(slices.Concat(head, []byte("\n"), objectInfo))
		return err
	})
}

// load is nil without an error where nothing was kept.
func (m *workerCache) load() (k cachedWorker, objectInfo []byte, err error) {
	raw, err := wholefile.Read(m.file())
	if errors.Is(err, fs.ErrNotExist) {
		return k, nil, nil
	}
	if err != nil {
		return k, nil, err
	}
	head, objectInfo, _ := bytes.Cut(raw, []byte("\n"))
	if err := json.Unmarshal(head, &k); err != nil {
		return k, nil, fmt.Errorf("%s: %w", m.file(), err)
	}
	return k, objectInfo, nil
}

// restoreCachedWorker has the worker that stands for the scaled ones be what was kept of them.
func (p *Pool) restoreCachedWorker() error {
	k, raw, err := p.memory.load()
	if err != nil || raw == nil {
		return err
	}
	classes, err := parseClasses(raw)
	if err != nil {
		return fmt.Errorf("%s: %w", p.memory.file(), err)
	}
	sizes := map[modelFile]int64{}
	for _, s := range k.Sizes {
		sizes[modelFile{s.Input, s.Name}] = s.Bytes
	}
	p.absent = &worker{
		pool: p, registration: Registration{Name: "at rest", Scaled: true}, classes: classes, digest: sha256.Sum256(raw),
		listed: listedFiles(classes), has: modelFiles(classes), sizes: sizes, renamed: k.Renamed, stats: k.Stats,
	}
	return nil
}

// cacheWorker keeps what a scaled worker has, if that is news.
func (p *Pool) cacheWorker(w *worker, objectInfo []byte) {
	p.mu.Lock()
	old := p.absent
	if p.memory == nil || !w.registration.Scaled || old != nil && old.digest == w.digest && old.stats.System.ComfyUIVersion == w.stats.System.ComfyUIVersion {
		p.mu.Unlock()
		return
	}
	k := cachedWorker{Stats: w.stats, Renamed: w.renamed}
	for f, n := range w.sizes {
		k.Sizes = append(k.Sizes, modelSize{f.input, f.name, n})
	}
	p.absent = &worker{
		pool: p, registration: Registration{Name: "at rest", Scaled: true}, classes: w.classes, digest: w.digest,
		listed: w.listed, has: w.has, sizes: w.sizes, renamed: w.renamed, stats: w.stats,
	}
	p.mu.Unlock()
	if err := p.memory.save(k, objectInfo); err != nil {
		p.log.Warn("cannot cache the node classes of comfyui workers", "error", err)
	}
}

// known are the workers whose nodes are on offer: those that answer, and one that
// stands for the scaled workers while none of them does. The lock is held.
func (p *Pool) known() []*worker {
	out := p.alive()
	if p.absent != nil && !slices.ContainsFunc(out, func(w *worker) bool { return w.registration.Scaled }) {
		out = append(out, p.absent)
	}
	return out
}

// Knows says whether a scaled worker has ever told what it has.
func (p *Pool) Knows() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.absent != nil
}

// Resting says whether no scaled worker answers.
func (p *Pool) Resting() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return !slices.ContainsFunc(p.alive(), func(w *worker) bool { return w.registration.Scaled })
}

// pageHeaders are those of an answer that are kept with it.
func pageHeaders() []string {
	return []string{"Content-Type", "Cache-Control", "Last-Modified", "Etag", "Content-Disposition", "Content-Security-Policy"}
}

func pageFile(path string, q url.Values) string {
	sum := sha256.Sum256([]byte(path + "?" + q.Encode()))
	return hex.EncodeToString(sum[:])
}

// keep is the response, which it remembers as that of a path.
func (m *workerCache) keep(path string, q url.Values, resp *http.Response) (*http.Response, error) {
	if m == nil || resp.StatusCode != http.StatusOK || resp.ContentLength > maxPageBytes {
		return resp, nil
	}
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxPageBytes+1))
	if err != nil {
		drop(resp)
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
		return resp, nil //nolint:nilerr // texts are always written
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

// page is the last answer to a GET, or nil.
func (m *workerCache) page(path string, q url.Values) *http.Response {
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
	resp := answer(http.StatusOK, "", body)
	for name, v := range headers {
		resp.Header.Set(name, v)
	}
	return resp
}

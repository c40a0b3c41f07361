// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"strings"
)

// maxCrawledFiles limits the number of files that are fetched for a web page.
const maxCrawledFiles = 5000

// fileReference matches a file name in a page, a script or a style sheet.
var fileReference = regexp.MustCompile(`["'(]((?:[\w@.-]+/|/)*[\w@.-]+\.(?:js|mjs|css|woff2?|ttf|svg|png|webp|jpg|ico|json|wasm))["')?]`)

// crawlPages crawls the web page and the lists of a scaled worker, so that the pool can serve them while no such worker
// runs.
func (w *worker) crawlPages(ctx context.Context) {
	m := w.pool.cache
	if m == nil || !w.registration.Scaled {
		return
	}
	before := readBody(m.loadPage("/", nil))
	next := []string{
		"/api/extensions", "/api/models", "/api/experiment/models", "/api/embeddings", "/api/workflow_templates", "/api/i18n",
		"/api/global_subgraphs", "/api/node_replacements", "/api/default_workflow", "/internal/folder_paths", "/",
	}
	seen := map[string]bool{}
	for _, path := range next {
		seen[path] = true
	}
	for len(next) > 0 && len(seen) < maxCrawledFiles && ctx.Err() == nil {
		path := next[0]
		next = next[1:]
		text := w.fetchAndCache(ctx, path)
		if path == "/" && bytes.Equal(text, before) {
			continue // the files of an unchanged page are unchanged too
		}
		for _, found := range linkedPaths(path, text) {
			if !seen[found] {
				seen[found] = true
				next = append(next, found)
			}
		}
	}
}

// fetchAndCache caches the response to a GET and returns its body, or nil if the request fails.
func (w *worker) fetchAndCache(ctx context.Context, path string) []byte {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	resp, err := w.api.request(ctx, http.MethodGet, path, nil, "", nil)
	if err != nil {
		return nil
	}
	if resp.StatusCode != http.StatusOK {
		closeBody(resp)
		return nil
	}
	if resp, err = w.pool.cache.storePage(path, nil, resp); err != nil {
		return nil
	}
	return readBody(resp)
}

func readBody(resp *http.Response) []byte {
	if resp == nil {
		return nil
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(io.LimitReader(resp.Body, maxPageBytes))
	if err != nil {
		return nil
	}
	return text
}

// linkedPaths returns the paths that a response refers to: model folders, or the files of a page.
func linkedPaths(path string, text []byte) (out []string) {
	switch path {
	case "/api/models", "/api/experiment/models":
		var folders []json.RawMessage
		if json.Unmarshal(text, &folders) != nil {
			return nil
		}
		for _, f := range folders {
			name, ok := asText(f)
			if o, isObject := asObject(f); !ok && isObject {
				name = o.Text("name")
			}
			if name != "" && !strings.ContainsAny(name, "/?#%") {
				out = append(out, path+"/"+name)
			}
		}
		return out
	case "/", "/api/extensions":
	default:
		if !strings.HasSuffix(path, "js") && !strings.HasSuffix(path, ".css") {
			return nil
		}
	}
	at := &url.URL{Path: path}
	for _, m := range fileReference.FindAllSubmatch(text, -1) {
		name := string(m[1])
		if strings.HasPrefix(name, "//") {
			continue // on another host
		}
		out = append(out, at.ResolveReference(&url.URL{Path: name}).Path)
		if strings.HasPrefix(name, "assets/") { // scripts name other assets relative to the root
			out = append(out, "/"+name)
		}
	}
	return out
}

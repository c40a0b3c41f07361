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

// maxBrowsed is how many files of a web page are asked for.
const maxBrowsed = 5000

// reference is a file's name in a page, a script or a style sheet.
var reference = regexp.MustCompile(`["'(]((?:[\w@.-]+/|/)*[\w@.-]+\.(?:js|mjs|css|woff2?|ttf|svg|png|webp|jpg|ico|json|wasm))["')?]`)

// browse asks a scaled worker for its web page and its lists, as a browser would, so
// that they are known when it is gone.
func (w *worker) browse(ctx context.Context) {
	m := w.pool.memory
	if m == nil || !w.registration.Scaled {
		return
	}
	before := body(m.page("/", nil))
	next := []string{
		"/extensions", "/models", "/experiment/models", "/embeddings", "/workflow_templates", "/i18n", "/global_subgraphs", "/node_replacements",
		"/internal/folder_paths", "/",
	}
	seen := map[string]bool{}
	for _, path := range next {
		seen[path] = true
	}
	for len(next) > 0 && len(seen) < maxBrowsed && ctx.Err() == nil {
		path := next[0]
		next = next[1:]
		text := w.fetchAndCache(ctx, path)
		if path == "/" && bytes.Equal(text, before) {
			continue // so are its files
		}
		for _, found := range linkedPaths(path, text) {
			if !seen[found] {
				seen[found] = true
				next = append(next, found)
			}
		}
	}
}

// fetchAndCache is the answer to a GET, which is kept; nil where there is none.
func (w *worker) fetchAndCache(ctx context.Context, path string) []byte {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	resp, err := w.api.request(ctx, http.MethodGet, path, nil, "", nil)
	if err != nil {
		return nil
	}
	if resp.StatusCode != http.StatusOK {
		drop(resp)
		return nil
	}
	if resp, err = w.pool.memory.keep(path, nil, resp); err != nil {
		return nil
	}
	return body(resp)
}

func body(resp *http.Response) []byte {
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

// linkedPaths are the paths that an answer names: folders of models, and files of a page.
func linkedPaths(path string, text []byte) (out []string) {
	switch path {
	case "/models", "/experiment/models":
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
	case "/", "/extensions":
	default:
		if !strings.HasSuffix(path, "js") && !strings.HasSuffix(path, ".css") {
			return nil
		}
	}
	at := &url.URL{Path: path}
	for _, m := range reference.FindAllSubmatch(text, -1) {
		name := string(m[1])
		if strings.HasPrefix(name, "//") {
			continue // on another host
		}
		out = append(out, at.ResolveReference(&url.URL{Path: name}).Path)
		if strings.HasPrefix(name, "assets/") { // scripts name their neighbours from the top
			out = append(out, "/"+name)
		}
	}
	return out
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/internal/base/sameorigin"
)

// contentSecurityPolicy allows the page only its own scripts, styles and API.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; worker-src 'self'; style-src 'self'; img-src 'self' data: blob:; " +
	"connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"

// maxPlainConnections limits the connections of Page.Listener, apart from those of the endpoint.
const maxPlainConnections = 128

// Page configures how browsers reach the page. The zero value serves no page.
type Page struct {
	Files fs.FS // index.html and the files that it refers to
	// Digest identifies the content of Files. An open page reloads itself when it changes.
	Digest string
	// Origins are the addresses besides loopback at which a proxy serves the page, as sameorigin.Parse returns them.
	Origins []string
	// Listener serves the page over plain HTTP, with the scope watch alone. It may be nil. Run closes it.
	Listener net.Listener
	// Addresses returns the host:port pairs at which other machines reach Listener.
	Addresses func() []string
}

func (p Page) phoneURLs() (urls []string) {
	if p.Listener == nil || p.Addresses == nil {
		return nil
	}
	for _, address := range p.Addresses() {
		if origin, err := sameorigin.Parse("http://" + address); err == nil {
			urls = append(urls, origin)
		}
	}
	return urls
}

type plainHTTPKey struct{}

// isPlainHTTP reports whether a request came through Page.Listener.
func isPlainHTTP(r *http.Request) bool { return r.Context().Value(plainHTTPKey{}) != nil }

// servePlainHTTP serves Page.Listener, if there is one, until ctx ends.
func (s *Server) servePlainHTTP(ctx context.Context) error {
	ln := s.cfg.Dashboard.Page.Listener
	if ln == nil {
		return nil
	}
	return s.serve(context.WithValue(ctx, plainHTTPKey{}, true), ln, &connections{most: maxPlainConnections, perHost: map[string]int{}})
}

func (s *Server) originPolicy(r *http.Request) sameorigin.Policy {
	page := s.cfg.Dashboard.Page
	if isPlainHTTP(r) {
		return sameorigin.Policy{Origins: slices.Concat(page.Origins, page.phoneURLs()), AllowsIP: true}
	}
	return sameorigin.Policy{Origins: page.Origins}
}

// checkBrowser refuses a request with a foreign Host or Origin.
func (s *Server) checkBrowser(r *http.Request) error {
	if err := s.originPolicy(r).Check(r); err != nil {
		return fail(CodeForbidden, "%v", err)
	}
	return nil
}

// pageFile is a file of the page, ready to be sent.
type pageFile struct {
	contentType    string
	digest         string
	plain, gzipped []byte
}

// addPageRoutes registers a route for each file of the page. A file is compressed on its first request.
func (s *Server) addPageRoutes() error {
	files := s.cfg.Dashboard.Page.Files
	if files == nil {
		return nil
	}
	return fs.WalkDir(files, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		load := sync.OnceValues(func() (pageFile, error) { return loadPageFile(files, name) })
		handler := s.handler(route{open: true, serve: func(w http.ResponseWriter, r *http.Request, _ Client) error {
			if err := s.checkBrowser(r); err != nil {
				return err
			}
			file, err := load()
			if err == nil {
				file.serve(w, r)
			}
			return err
		}})
		s.mux.Handle("GET /"+name, handler)
		if name == "index.html" {
			s.mux.Handle("GET /{$}", handler)
		}
		return nil
	})
}

func loadPageFile(files fs.FS, name string) (pageFile, error) {
	plain, err := fs.ReadFile(files, name)
	if err != nil {
		return pageFile{}, fmt.Errorf("read the page's file %s: %w", name, err)
	}
	var gzipped bytes.Buffer
	zw := gzip.NewWriter(&gzipped)
	_, _ = zw.Write(plain) // a buffer accepts every write
	_ = zw.Close()
	digest := sha256.Sum256(plain)
	return pageFile{contentType: contentTypeOf(name, plain), digest: fmt.Sprintf("%x", digest[:16]), plain: plain, gzipped: gzipped.Bytes()}, nil
}

// contentTypeOf avoids package mime, which reads the Windows registry. Some PCs map .js to
// text/plain there, and browsers then refuse the script.
func contentTypeOf(name string, content []byte) string {
	switch path.Ext(name) {
	case ".html":
		return "text/html; charset=utf-8"
	case ".js", ".mjs":
		return "text/javascript; charset=utf-8"
	case ".css":
		return "text/css; charset=utf-8"
	case ".svg":
		return "image/svg+xml"
	}
	return http.DetectContentType(content)
}

// serve sends the file. Browsers revalidate it on every load, so an upgrade takes effect at once.
func (f pageFile) serve(w http.ResponseWriter, r *http.Request) {
	h := w.Header()
	h.Set("Content-Type", f.contentType)
	h.Set("Cache-Control", "no-cache")
	h.Set("Vary", "Accept-Encoding")
	h.Set("Content-Security-Policy", contentSecurityPolicy)
	h.Set("Cross-Origin-Opener-Policy", "same-origin")
	h.Set("Cross-Origin-Resource-Policy", "same-origin")
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("X-Frame-Options", "DENY")
	body, tag := f.plain, f.digest
	if strings.Contains(r.Header.Get("Accept-Encoding"), "gzip") {
		body, tag = f.gzipped, f.digest+"-gzip"
		h.Set("Content-Encoding", "gzip")
	}
	h.Set("ETag", `"`+tag+`"`)
	http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(body))
}

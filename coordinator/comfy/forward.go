// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"errors"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"unicode"
)

// Forwarded is a client's request for a route of a node pack or of ComfyUI's chat.
type Forwarded struct {
	Method string
	Path   string // escaped, without dot segments
	Query  url.Values
	Header http.Header // without credentials
	Body   []byte
	// File is the file that the parameter filename names, or nil.
	File *FileRef
	// Worker runs a prompt of the caller that may wait for this request. It may be empty.
	Worker string
	// IsChat marks a request for the worker that holds ComfyUI's model states.
	IsChat bool
}

// chatRoutes are the routes of ComfyUI's chat, which need no allowance.
func chatRoutes() []string {
	return []string{"POST /chat/input", "GET /chat/waiting", "GET /chat/history", "GET /chat/files", "POST /chat/files", "POST /chat/reset"}
}

// isPlainPath reports whether a decoded path has no dot segment, no control character, and no absolute path or URL
// within it. A worker or its proxy could resolve those to a place outside an allowed prefix.
func isPlainPath(at string) bool {
	at = strings.ReplaceAll(at, `\`, "/")
	return strings.HasPrefix(at, "/") && !strings.Contains(at, "//") && !strings.Contains(at, ":/") && !strings.ContainsFunc(at, unicode.IsControl) &&
		!slices.ContainsFunc(strings.Split(at, "/"), func(segment string) bool {
			name, _, _ := strings.Cut(segment, ";") // some proxies remove a segment's parameters
			return name == "." || name == ".."
		})
}

// servePackRoute forwards a request that no route of the endpoint matches, if its path is allowed. A refusal has the
// status of a ComfyUI without that route.
func (s *Server) servePackRoute(w http.ResponseWriter, r *http.Request) {
	at, isRead := r.URL.Path, r.Method == http.MethodGet || r.Method == http.MethodHead
	isEligible := !s.routes.isReserved(at) && routePrefix.MatchString(firstSegment(at))
	advice := "The endpoint does not forward this route. If it belongs to a node pack, an administrator can allow it with `" + allowCommand + firstSegment(at) + "`."
	switch {
	case isEligible && s.routes.admit(at):
		s.forward(w, r, Forwarded{Path: r.URL.EscapedPath(), Worker: s.findAskingWorker(Caller(r.Context()))})
	case isEligible && isRead:
		plain(w, http.StatusNotFound, "404: Not Found\n\n"+advice)
	case isEligible:
		plain(w, http.StatusMethodNotAllowed, "405: Method Not Allowed\n\n"+advice)
	case isRead:
		empty(w, http.StatusNotFound)
	default:
		refuseMethod(w, r)
	}
}

// serveChat answers the chatRoutes.
func (s *Server) serveChat(w http.ResponseWriter, r *http.Request) {
	s.forward(w, r, Forwarded{Path: "/api" + trimAPI(r.URL.Path), IsChat: true})
}

// findNamedFile returns the file that a query names in the manner of GET /view, or nil.
func findNamedFile(q url.Values) (*FileRef, error) {
	for _, name := range slices.Concat(q["filename"], q["subfolder"]) {
		if !isPlainPath("/" + name) {
			return nil, ErrBadFile
		}
	}
	name, kind := cutAnnotation(q.Get("filename"), q.Get("type"))
	if kind == "" {
		kind = "output"
	}
	f, err := NewFileRef(kind, q.Get("subfolder"), name)
	if err != nil {
		return nil, nil //nolint:nilerr // the parameters have another meaning in this route
	}
	return &f, nil
}

// forward completes f from a request, and relays the worker's response.
func (s *Server) forward(w http.ResponseWriter, r *http.Request, f Forwarded) {
	f.Method, f.Query, f.Header = r.Method, query(r), http.Header{}
	file, err := findNamedFile(f.Query)
	if err != nil || !isPlainPath(r.URL.Path) {
		plain(w, http.StatusBadRequest, "400: the path, filename and subfolder of a forwarded request must not contain `..`, an absolute path or a URL")
		return
	}
	if !f.IsChat { // a chat's filename is a model state
		f.File = file
	}
	var ok bool
	if f.Body, ok = s.body(w, r); !ok {
		return
	}
	copyHeaders(f.Header, r.Header, "Accept", "Accept-Language", "Content-Type", "Range", "If-Range", "If-None-Match", "If-Modified-Since")
	resp, err := s.cfg.Backend.Forward(r.Context(), &f)
	if err != nil {
		status := http.StatusBadGateway
		if _, isAbsent := errors.AsType[*NoWorkerError](err); isAbsent {
			status = http.StatusServiceUnavailable
		}
		plain(w, status, "cannot forward the request: "+err.Error())
		return
	}
	defer func() { _ = resp.Body.Close() }()
	copyHeaders(w.Header(), resp.Header, "Content-Type", "Content-Length", "Content-Encoding", "Content-Disposition", "Content-Range", "Accept-Ranges",
		"Content-Security-Policy", "Cache-Control", "Last-Modified", "Etag", "X-Comfy-Assets-Enabled")
	if target, err := url.Parse(resp.Header.Get("Location")); err == nil && target.Scheme+target.Host == "" && isPlainPath(target.Path) {
		w.Header().Set("Location", target.String())
	}
	w.WriteHeader(resp.StatusCode)
	if _, err := io.Copy(flushingWriter{w}, resp.Body); err != nil {
		panic(http.ErrAbortHandler) // the client must not take a part for the whole response
	}
}

func copyHeaders(to, from http.Header, names ...string) {
	for _, name := range names {
		if value := from.Get(name); value != "" {
			to.Set(name, value)
		}
	}
}

// flushingWriter sends each write at once, because a route may stream its response.
type flushingWriter struct{ w http.ResponseWriter }

func (f flushingWriter) Write(p []byte) (int, error) {
	n, err := f.w.Write(p)
	_ = http.NewResponseController(f.w).Flush() //nolint:errcheck // the next write fails too
	return n, err
}

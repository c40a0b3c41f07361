// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package localpage serves the setup manager's screens to a browser on the same PC.
//
// The page listens on loopback. A one-time link gives its browser tab a bearer token, without which
// it can neither read a screen nor post an action. A cookie would also be sent to every other port
// of this PC, such as ComfyUI's.
//
// The setup command imports it. It must not import the manager.
package localpage

import (
	"context"
	"embed"
	"encoding/json"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/page"
)

const (
	maxRequestBytes = 4 << 10
	closeTimeout    = 2 * time.Second
)

//go:embed static
var static embed.FS

// Act performs an action and returns the next screen, also with an error. An empty id only reads.
// Calls can be concurrent.
type Act = func(ctx context.Context, id, value string) (screen.Screen, error)

// Server is a running page. Its methods are safe for concurrent use.
type Server struct {
	act    Act
	access *access
	url    string
	http   *http.Server
	done   chan struct{}
}

// Start serves the page on a free port of 127.0.0.1. The caller must call Close.
func Start(ctx context.Context, act Act) (*Server, error) {
	listener, err := network.ListenConfig{}.Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return nil, fmt.Errorf("cannot serve the setup page: %w. Check whether security software blocks distorch", err)
	}
	s := &Server{act: act, access: newAccess(), url: "http://" + listener.Addr().String() + "/", done: make(chan struct{})}
	routes := http.NewServeMux()
	routes.Handle("GET /{$}", serveFile(static, "static/index.html", "text/html"))
	routes.Handle("GET /setup.js", serveFile(static, "static/setup.js", "text/javascript"))
	routes.Handle("GET /setup.css", serveFile(static, "static/setup.css", "text/css"))
	routes.Handle("GET /page.css", serveFile(page.Files, "page.css", "text/css"))
	routes.HandleFunc("POST /session", s.serveSession)
	routes.HandleFunc("POST /action", s.serveAction)
	s.http = &http.Server{Handler: requireLocal(limitBody(routes)), ReadHeaderTimeout: 10 * time.Second, IdleTimeout: time.Minute,
		BaseContext: func(net.Listener) context.Context { return ctx }}
	go func() {
		defer close(s.done)
		_ = s.http.Serve(listener) // Serve retries temporary errors, so only Close ends it
	}()
	return s, nil
}

// NewLink returns a link that opens the page once, within two minutes.
func (s *Server) NewLink() string { return s.url + "#" + s.access.createCode(time.Now()) }

// Close stops the server. It waits up to 2 s for running requests, so that the last screen is delivered.
func (s *Server) Close() {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	if s.http.Shutdown(ctx) != nil {
		_ = s.http.Close() // Shutdown has closed the listener
	}
	<-s.done
}

// serveFile takes the content type as an argument, because Windows' registry can hold wrong types.
func serveFile(files fs.FS, name, contentType string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", contentType+"; charset=utf-8")
		http.ServeFileFS(w, r, files, name)
	}
}

// reply is the body of a successful POST. A refusal is plain text.
type reply struct {
	Token  string         `json:"token,omitempty"`
	Screen *screen.Screen `json:"screen,omitempty"`
	Error  string         `json:"error,omitempty"`
}

func (r reply) write(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(r) // the browser may have gone
}

func readBearer(r *http.Request) string {
	return strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")
}

func refuseLink(w http.ResponseWriter) {
	http.Error(w, "A link works once, for two minutes. Start distorch again for a new one, by a double-click or with “distorch setup”.", http.StatusUnauthorized)
}

func (s *Server) serveSession(w http.ResponseWriter, r *http.Request) {
	token, ok := s.access.redeemCode(readBearer(r), time.Now())
	if !ok {
		refuseLink(w)
		return
	}
	reply{Token: token}.write(w)
}

func (s *Server) serveAction(w http.ResponseWriter, r *http.Request) {
	if !s.access.isToken(readBearer(r)) {
		refuseLink(w)
		return
	}
	var action struct{ ID, Value string }
	decoder := json.NewDecoder(r.Body)
	decoder.DisallowUnknownFields()
	if decoder.Decode(&action) != nil {
		http.Error(w, "Send an action as JSON of at most 4 KiB, with only an id and a value.", http.StatusBadRequest)
		return
	}
	next, err := s.act(r.Context(), action.ID, action.Value)
	out := reply{Screen: &next}
	if err != nil {
		out.Error = err.Error()
	}
	out.write(w)
}

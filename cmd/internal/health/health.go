// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package health serves liveness and readiness probes over plain HTTP on a separate
// port. /healthz succeeds while the process runs. /readyz succeeds when every part of
// the process can work.
//
// The commands and the setup manager import it. It knows nothing of what the parts are.
package health

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"os"
	"sync"
	"time"

	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/base/panics"
)

const (
	checkTimeout = 2 * time.Second // of one part
	readTimeout  = 5 * time.Second
	closeTimeout = time.Second
	maxHeader    = 8 << 10
	starting     = "starting"
	ready        = "ready"
	unavailable  = "not ready"
)

// Status is the answer of both paths.
type Status struct {
	Status  string            `json:"status"`          // ok, ready, starting or not ready
	Parts   map[string]string `json:"parts,omitempty"` // ready, starting, or what is wrong
	Version string            `json:"version"`
	PID     int               `json:"pid"`
}

// Server answers. Make it with Listen, run it with Run.
type Server struct {
	listener net.Listener
	version  string

	mux *http.ServeMux

	mu     sync.Mutex
	checks map[string]func(context.Context) error // nil: the part has not started yet
}

// Listen opens the port at an address; port 0 takes a free one. The parts are
// those that will start.
func Listen(ctx context.Context, address, version string, parts ...string) (*Server, error) {
	var lc network.ListenConfig
	ln, err := lc.Listen(ctx, "tcp", address)
	if err != nil {
		return nil, fmt.Errorf("health port: %w", err)
	}
	s := &Server{listener: ln, version: version, mux: http.NewServeMux(), checks: map[string]func(context.Context) error{}}
	for _, p := range parts {
		s.checks[p] = nil
	}
	return s, nil
}

// Address is where it listens.
func (s *Server) Address() string { return s.listener.Addr().String() }

// Started marks a part as started and registers its readiness check.
func (s *Server) Started(part string, check func(context.Context) error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.checks[part] = check
}

// Handle answers a further path; call it before Run.
func (s *Server) Handle(pattern string, h http.Handler) { s.mux.Handle(pattern, h) }

// Run answers until ctx ends.
func (s *Server) Run(ctx context.Context, log *slog.Logger) error {
	mux := s.mux
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) {
		writeStatus(w, http.StatusOK, Status{Status: "ok", Version: s.version, PID: os.Getpid()})
	})
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, r *http.Request) {
		status := s.Ask(r.Context())
		code := http.StatusOK
		if !status.Ready() {
			code = http.StatusServiceUnavailable
		}
		writeStatus(w, code, status)
	})
	guard := &panics.Guard{Log: log, Process: "the health endpoint"}
	server := &http.Server{
		Handler: guard.WrapHTTP(ctx, mux), ReadTimeout: readTimeout, WriteTimeout: readTimeout + checkTimeout, MaxHeaderBytes: maxHeader,
		ErrorLog: slog.NewLogLogger(log.Handler(), slog.LevelDebug),
	}
	done := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		defer close(done)
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), closeTimeout)
		defer cancel()
		if server.Shutdown(ctx) != nil {
			_ = server.Close()
		}
	})
	err := server.Serve(s.listener)
	if !stop() {
		<-done
	}
	if errors.Is(err, http.ErrServerClosed) {
		return nil
	}
	return fmt.Errorf("health port: %w", err)
}

// Ask runs the readiness checks of all parts concurrently.
func (s *Server) Ask(ctx context.Context) Status {
	ctx, cancel := context.WithTimeoutCause(ctx, checkTimeout, fmt.Errorf("no answer in %v", checkTimeout))
	defer cancel()
	s.mu.Lock()
	checks := maps.Clone(s.checks)
	s.mu.Unlock()
	out := Status{Status: ready, Parts: map[string]string{}, Version: s.version, PID: os.Getpid()}
	results := make(map[string]chan error, len(checks))
	for part, check := range checks {
		if check == nil {
			out.Status, out.Parts[part] = starting, starting
			continue
		}
		result := make(chan error, 1)
		results[part] = result
		go func() { result <- check(ctx) }()
	}
	for part, result := range results {
		err := <-result
		out.Parts[part] = ready
		if err != nil {
			out.Status, out.Parts[part] = unavailable, err.Error()
		}
	}
	return out
}

func writeStatus(w http.ResponseWriter, code int, s Status) {
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	w.WriteHeader(code)
	_ = json.NewEncoder(w).Encode(s) // to a client that is gone
}

// Ready reports whether the process is ready.
func (s Status) Ready() bool { return s.Status == ready }

// Dialled returns the address at which this machine reaches a listening address.
func Dialled(address string) string {
	host, port, err := net.SplitHostPort(address)
	if ip := net.ParseIP(host); err == nil && (host == "" || ip != nil && ip.IsUnspecified()) {
		return net.JoinHostPort("localhost", port)
	}
	return address
}

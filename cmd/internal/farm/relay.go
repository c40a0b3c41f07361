// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httputil"
	"time"

	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/cmd/internal/tunnel"
	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/queueview"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// callTimeout bounds one attempt to reach the dispatcher.
	callTimeout = 3 * time.Second
	// redialDelay is the time between two such attempts.
	redialDelay = 200 * time.Millisecond
)

// serveAPI answers a request for ComfyUI's API that has passed this coordinator's guard.
func (f *Farm) serveAPI(w http.ResponseWriter, r *http.Request) {
	if err := f.serve(w, r, false); err != nil {
		writeUnavailable(w, false, err)
	}
}

// ServeFarm implements web.Farm.
func (f *Farm) ServeFarm(w http.ResponseWriter, r *http.Request, client string, isOperator bool) error {
	return f.serve(w, r.WithContext(comfy.WithCaller(r.Context(), client, isOperator)), true)
}

// serve has the dispatcher answer a request. If it returns an error, no dispatcher has seen it.
func (f *Farm) serve(w http.ResponseWriter, r *http.Request, isFarm bool) error {
	local := func(t *term) { t.serve(w, r, isFarm) }
	return f.withDispatcher(r.Context(), f.timeout, local, func(h *holder, to pb.DispatcherClient) error {
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		timer := time.AfterFunc(callTimeout, cancel)
		conn, err := tunnel.Dial(ctx, to, &pb.TunnelRequest{Queue: h.queue, Caller: comfy.Caller(ctx), Operator: comfy.IsOperator(ctx), Farm: isFarm})
		if !timer.Stop() {
			return fmt.Errorf("no answer in %s", callTimeout)
		}
		if err == nil {
			f.relay(w, r, conn, h, isFarm)
		}
		return err
	})
}

// withDispatcher calls local if this coordinator dispatches, and remote if another does. It retries
// until one of them succeeds or the timeout ends, and then returns the last reason.
func (f *Farm) withDispatcher(ctx context.Context, timeout time.Duration, local func(*term), remote func(*holder, pb.DispatcherClient) error) error {
	deadline := time.NewTimer(timeout)
	defer deadline.Stop()
	for {
		route := f.currentRoute()
		switch h := route.remote; {
		case route.term != nil:
			local(route.term)
			return nil
		case errors.Is(route.problem, queueview.ErrOff):
			return queueview.ErrOff
		case h != nil:
			to, err := f.clientOf(h)
			if err == nil {
				err = remote(h, to)
			}
			if err == nil {
				return nil
			}
			route.problem = unreachableError(h, err)
		}
		select {
		case <-route.changed:
		case <-time.After(redialDelay):
		case <-deadline.C:
			return route.problem
		case <-ctx.Done():
			return route.problem
		}
	}
}

func unreachableError(h *holder, err error) error {
	advice := "its queue waits until it is back, because the blob store is its own folder (see comfy.s3)"
	if h.record.GetShared() {
		advice = "retry in a few seconds"
	}
	return fmt.Errorf("the dispatcher, coordinator %s at %s, is not available (%s); %s", h.record.GetName(), h.record.GetAddress(), status.Convert(err).Message(), advice)
}

// relay passes one request or WebSocket through a connection to the dispatcher.
func (f *Farm) relay(w http.ResponseWriter, r *http.Request, conn net.Conn, h *holder, isFarm bool) {
	proxy := &httputil.ReverseProxy{
		Rewrite: func(p *httputil.ProxyRequest) {
			p.Out.URL.Scheme, p.Out.URL.Host = "http", "dispatcher"
			p.Out.URL.RawQuery = p.In.URL.RawQuery // the proxy drops values with a semicolon, such as preview=webp;90
			p.Out.Header.Del("Authorization")
			if p.Out.ContentLength > 0 {
				// The transport reads once more after the last byte. If the answer has begun by then,
				// the server has closed the body, and the failed read would abort the answer.
				p.Out.Body = io.NopCloser(io.LimitReader(p.Out.Body, p.Out.ContentLength))
			}
		},
		Transport: &http.Transport{
			DialContext:       func(context.Context, string, string) (net.Conn, error) { return conn, nil },
			DisableKeepAlives: true, DisableCompression: true,
		},
		ErrorLog: slog.NewLogLogger(f.cfg.Log.Handler(), slog.LevelDebug),
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			writeUnavailable(w, isFarm, fmt.Errorf("lost the connection to the dispatcher, coordinator %s, which may have carried out the request: %w", h.record.GetName(), err))
		},
	}
	proxy.ServeHTTP(w, r)
}

// writeUnavailable answers 503, in the error schema of the HTTPS endpoint or of ComfyUI.
func writeUnavailable(w http.ResponseWriter, isFarm bool, reason error) {
	body := map[string]any{"error": map[string]any{"code": "unavailable", "message": reason.Error()}}
	if !isFarm {
		problem := map[string]any{"type": "no_dispatcher", "message": reason.Error(), "details": "", "extra_info": struct{}{}}
		body = map[string]any{"error": problem, "node_errors": struct{}{}}
	}
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Retry-After", "1")
	w.WriteHeader(http.StatusServiceUnavailable)
	_ = json.NewEncoder(w).Encode(body) //nolint:errcheck // the client may have gone
}

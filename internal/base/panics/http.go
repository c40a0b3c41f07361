// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package panics

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
)

// WrapHTTP answers a panic of next with status 500 and the endpoint's JSON error. A response that has begun is
// aborted instead, so that the client cannot take it for a complete one. ctx is as for [Guard.Handle].
func (g *Guard) WrapHTTP(ctx context.Context, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		tracked := &trackedWriter{ResponseWriter: w}
		defer func() {
			value := recover()
			if value == nil {
				return
			}
			if err, _ := value.(error); errors.Is(err, http.ErrAbortHandler) {
				panic(value)
			}
			err := g.Handle(ctx, fmt.Sprintf("%.10s %.200s", r.Method, r.URL.EscapedPath()), value)
			if tracked.hasBegun {
				panic(http.ErrAbortHandler)
			}
			clear(w.Header())
			w.Header().Set("Content-Type", "application/json")
			w.Header().Set("Connection", "close")
			w.WriteHeader(http.StatusInternalServerError)
			_ = json.NewEncoder(w).Encode(map[string]any{"error": map[string]string{"code": "internal", "message": err.Error()}}) // the client may have gone
		}()
		next.ServeHTTP(tracked, r)
	})
}

// trackedWriter records whether a response has begun.
type trackedWriter struct {
	http.ResponseWriter
	hasBegun bool
}

func (w *trackedWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (w *trackedWriter) WriteHeader(status int) {
	w.hasBegun = w.hasBegun || status >= http.StatusOK
	w.ResponseWriter.WriteHeader(status)
}

func (w *trackedWriter) Write(p []byte) (int, error) {
	w.hasBegun = true
	return w.ResponseWriter.Write(p)
}

func (w *trackedWriter) FlushError() error {
	w.hasBegun = true
	return http.NewResponseController(w.ResponseWriter).Flush()
}

func (w *trackedWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	w.hasBegun = true
	return http.NewResponseController(w.ResponseWriter).Hijack()
}

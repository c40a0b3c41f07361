// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package open

import (
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httputil"

	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/internal/base/sameorigin"
	"github.com/distorch/distorch/transport/identity"
)

// newProxy returns the handler of the loopback port. It keeps the browser's Host, so that the
// coordinator can compare it with Origin too.
func newProxy(up http.RoundTripper) http.Handler {
	proxy := &httputil.ReverseProxy{
		Rewrite:       func(r *httputil.ProxyRequest) { r.Out.URL.Scheme, r.Out.URL.Host = "https", identity.WebHost },
		Transport:     up,
		FlushInterval: -1, // streams are not buffered
		ErrorLog:      slog.NewLogLogger(slog.DiscardHandler, slog.LevelDebug),
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			if e, ok := errors.AsType[*client.DialError](err); ok && len(e.Addresses) > 0 { // the page shows it in a banner
				err = fmt.Errorf("no coordinator answers at %s; start it with `distorch up`, or run `distorch doctor`", e.Addresses[0])
			}
			writeError(w, http.StatusServiceUnavailable, "unavailable", err)
		},
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := new(sameorigin.Policy).Check(r); err != nil {
			writeError(w, http.StatusForbidden, "forbidden", err)
			return
		}
		proxy.ServeHTTP(w, r)
	})
}

// writeError answers in the endpoint's schema Error.
func writeError(w http.ResponseWriter, status int, code string, err error) {
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(map[string]any{"error": map[string]string{"code": code, "message": err.Error()}}) // the browser may have gone
}

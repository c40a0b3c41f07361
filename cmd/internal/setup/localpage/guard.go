// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package localpage

import (
	"net"
	"net/http"
	"regexp"

	"github.com/distorch/distorch/internal/base/sameorigin"
)

const contentSecurityPolicy = "default-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; " +
	"frame-ancestors 'none'; require-trusted-types-for 'script'"

// forwardingHeader matches the names of headers that reverse proxies and tunnels add.
var forwardingHeader = regexp.MustCompile(`(?i)forwarded|^via$|(real|client|connecting)-ip$`)

// requireLocal refuses requests that did not come directly from the page on this PC.
func requireLocal(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Security-Policy", contentSecurityPolicy)
		w.Header().Set("Cache-Control", "no-store")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		if source := findForeignSource(r); source != "" {
			http.Error(w, "The setup page refuses requests "+source+". Open its link on the PC that runs distorch, or run “distorch pair” there.", http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// findForeignSource describes where a request came from, or returns "" if the request is local.
func findForeignSource(r *http.Request) string {
	if peer, _, err := net.SplitHostPort(r.RemoteAddr); err != nil || !sameorigin.IsLoopback(peer) {
		return "from another PC"
	}
	for name := range r.Header {
		if forwardingHeader.MatchString(name) {
			return "through a proxy"
		}
	}
	var loopbackOnly sameorigin.Policy
	switch {
	case loopbackOnly.CheckHost(r.Host) != nil:
		return "for another host name"
	case loopbackOnly.CheckOrigin(r) != nil:
		return "from another web page"
	}
	return ""
}

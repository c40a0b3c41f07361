// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"net/http"
	"net/url"
	"os"
)

// ignoreEnvironmentProxy makes http.ProxyFromEnvironment return no proxy for the rest of the
// process. Call it before any connection is made.
//
// The embedded etcd uses that function between coordinators and has no option against it.
// net/http reads the environment only at the first call, so NO_PROXY is set for that call alone.
// Model downloads and child processes still see the user's variables.
func ignoreEnvironmentProxy() {
	const variable = "NO_PROXY"
	before, wasSet := os.LookupEnv(variable)
	if os.Setenv(variable, "*") != nil {
		return
	}
	_, _ = http.ProxyFromEnvironment(&http.Request{URL: &url.URL{}})
	if wasSet {
		_ = os.Setenv(variable, before) // it was accepted a moment ago
	} else {
		_ = os.Unsetenv(variable)
	}
}

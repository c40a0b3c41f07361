// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"testing"
)

// TestEnvironmentProxyIsIgnored runs in a child process, because net/http reads the environment
// once per process. It makes no connection.
func TestEnvironmentProxyIsIgnored(t *testing.T) {
	const child, noProxy = "PROXY_TEST_CHILD", "printer.invalid"
	if os.Getenv(child) == "" {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
		cmd.Env = append(os.Environ(), child+"=1", "HTTP_PROXY=http://127.0.0.1:1", "HTTPS_PROXY=http://127.0.0.1:1", "NO_PROXY="+noProxy)
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
		return
	}
	ignoreEnvironmentProxy()
	for _, scheme := range []string{"http", "https"} {
		if proxy, err := http.ProxyFromEnvironment(&http.Request{URL: &url.URL{Scheme: scheme, Host: "den.invalid:7804"}}); proxy != nil || err != nil {
			t.Errorf("%s uses the proxy %v, %v", scheme, proxy, err)
		}
	}
	if got := os.Getenv("NO_PROXY"); got != noProxy {
		t.Errorf("NO_PROXY is %q afterwards, want %q", got, noProxy)
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fetch

import (
	"net/http"
	"net/url"
	"testing"
)

func TestDownloadsUseTheProxyOfTheEnvironment(t *testing.T) {
	t.Setenv("HTTPS_PROXY", "http://127.0.0.1:1")
	t.Setenv("NO_PROXY", "nas.invalid")
	transport, ok := downloadClient().Transport.(*http.Transport)
	if !ok {
		t.Fatal("the client has no transport of its own")
	}
	for host, want := range map[string]bool{"models.invalid": true, "nas.invalid": false} {
		if proxy, err := transport.Proxy(&http.Request{URL: &url.URL{Scheme: "https", Host: host}}); (proxy != nil) != want || err != nil {
			t.Errorf("%s: proxy %v, %v; want one: %v", host, proxy, err, want)
		}
	}
}

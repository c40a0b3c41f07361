// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fetch

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"net/url"
	"sync/atomic"
	"testing"
)

func TestPrivateRanges(t *testing.T) {
	t.Parallel()
	for address, want := range map[string]bool{
		"127.0.0.1": true, "::1": true, "0.0.0.0": true, "10.0.0.1": true, "192.168.0.1": true, "fd00::1": true,
		"169.254.0.1": true, "fe80::1": true, "100.64.0.1": true, "::ffff:100.64.0.1": true,
		"192.0.2.1": false, "2001:db8::1": false,
	} {
		if isPrivate(netip.MustParseAddr(address)) != want {
			t.Errorf("%s: want %t", address, want)
		}
	}
}

func TestPrivateHostIsNotContacted(t *testing.T) {
	t.Parallel()
	var requests atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { requests.Add(1) }))
	defer server.Close()
	if _, err := Open(t.Context(), server.URL, PublicHosts); !errors.Is(err, ErrPrivateHost) || requests.Load() != 0 {
		t.Errorf("%d requests: %v", requests.Load(), err)
	}
}

func TestPrivateProxyServesOnlyPublicHosts(t *testing.T) {
	t.Parallel()
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.Host {
		case "moved.test":
			http.Redirect(w, r, "http://nas.test/", http.StatusFound)
		case "nas.test":
			t.Error("the proxy was asked for a private host")
		}
	}))
	defer proxy.Close()
	base := newTransport()
	base.Proxy = func(*http.Request) (*url.URL, error) { return url.Parse(proxy.URL) }
	client := http.Client{Transport: publicTransport{base, func(_ context.Context, _, host string) ([]netip.Addr, error) {
		ip, err := netip.ParseAddr(map[string]string{"public.test": "192.0.2.1", "moved.test": "192.0.2.1", "nas.test": "127.0.0.1"}[host])
		return []netip.Addr{ip}, err
	}}}
	for host, want := range map[string]error{"public.test": nil, "unknown.test": nil, "nas.test": ErrPrivateHost, "moved.test": ErrPrivateHost} {
		resp, err := client.Get("http://" + host)
		if err == nil {
			resp.Body.Close()
		}
		if !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", host, err, want)
		}
	}
}

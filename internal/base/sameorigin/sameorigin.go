// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package sameorigin refuses requests that another web site makes a browser send. It checks Host
// against DNS rebinding, and Origin and Sec-Fetch-Site against cross-site request forgery.
//
// The coordinator's endpoint and the proxy of `distorch open` use it. It imports only the standard library.
package sameorigin

import (
	"fmt"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"
)

// Policy lists the origins at which the page may be opened. The zero value allows loopback only.
type Policy struct {
	Origins []string // in the form that Parse returns
	// AllowsIP also allows every Host that is an IP address. DNS rebinding needs a name.
	AllowsIP bool
}

// Parse returns an origin as a browser writes it: in lower case, and without a default port.
func Parse(origin string) (string, error) {
	u, err := url.Parse(strings.ToLower(origin))
	if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "" || strings.Contains(u.Host, "*") ||
		strings.TrimSuffix(strings.ToLower(origin), "/") != u.Scheme+"://"+u.Host {
		return "", fmt.Errorf("%.100q: want a scheme and a host without a path, such as https://distorch.example.com", origin)
	}
	defaultPort := map[string]string{"http": ":80", "https": ":443"}[u.Scheme]
	return u.Scheme + "://" + strings.TrimSuffix(u.Host, defaultPort), nil
}

// IsLoopback reports whether a host without a port always means the browser's own machine.
func IsLoopback(host string) bool {
	ip, err := netip.ParseAddr(host)
	return strings.EqualFold(host, "localhost") || err == nil && ip.IsLoopback()
}

// Check returns an error unless the request passes CheckHost and CheckOrigin.
func (p Policy) Check(r *http.Request) error {
	if err := p.CheckHost(r.Host); err != nil {
		return err
	}
	return p.CheckOrigin(r)
}

// CheckHost returns an error unless the value of a Host header is loopback or belongs to an origin.
func (p Policy) CheckHost(host string) error {
	name := (&url.URL{Host: host}).Hostname()
	if _, err := netip.ParseAddr(name); IsLoopback(name) || p.AllowsIP && err == nil {
		return nil
	}
	for _, scheme := range []string{"https://", "http://"} {
		if origin, err := Parse(scheme + host); err == nil && slices.Contains(p.Origins, origin) {
			return nil
		}
	}
	return fmt.Errorf("the page is not served under the host %.100q; run `distorch open`, or add this address to the coordinator's setting page.origins", host)
}

// CheckOrigin returns an error if a page of another origin sent the request. Another port of the
// same host is another origin: ComfyUI and its custom nodes run on one.
func (p Policy) CheckOrigin(r *http.Request) error {
	origin := r.Header.Get("Origin")
	if slices.Contains(p.Origins, origin) {
		return nil
	}
	// CrossOriginProtection allows every GET, so Origin is also compared for those.
	if origin != "" && !strings.EqualFold(origin, "http://"+r.Host) && !strings.EqualFold(origin, "https://"+r.Host) {
		return fmt.Errorf("requests from the origin %.100q are refused; open the page with `distorch open`, or add its address to the coordinator's setting page.origins", origin)
	}
	if err := new(http.CrossOriginProtection).Check(r); err != nil {
		return fmt.Errorf("requests from other sites are refused; open the page with `distorch open`: %w", err)
	}
	return nil
}

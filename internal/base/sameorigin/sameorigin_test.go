// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sameorigin

import "testing"

func TestParse(t *testing.T) {
	for text, want := range map[string]string{
		"https://Distorch.Example.com:443/": "https://distorch.example.com", "http://[::1]:80": "http://[::1]", "https://a.test:8443": "https://a.test:8443",
		"*": "", "https://*.example.com": "", "example.com": "", "https://a.test/path": "", "https://user@a.test": "", "ftp://a.test": "", "": "",
	} {
		if got, err := Parse(text); got != want || (err != nil) != (want == "") {
			t.Errorf("Parse(%q) = %q, %v, want %q", text, got, err, want)
		}
	}
}

func TestCheckHost(t *testing.T) {
	policy := Policy{Origins: []string{"https://a.test"}}
	for host, isAllowed := range map[string]bool{
		"127.0.0.1:9": true, "[::1]:9": true, "LOCALHOST": true, "a.test": true, "a.test:443": true,
		"": false, "localhost.b.test": false, "0.0.0.0:9": false, "10.0.0.1": false, "a.test:8188": false, "b.a.test": false,
	} {
		if err := policy.CheckHost(host); (err == nil) != isAllowed {
			t.Errorf("CheckHost(%q) = %v", host, err)
		}
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package machine

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/transport/identity"
)

func TestNodeNameOfAnyHost(t *testing.T) {
	for host, want := range map[string]string{"DEN": "den", "attic.home.arpa": "attic", "my_pc-2": "my_pc-2"} {
		if got := nodeNameOf(host); got != want {
			t.Errorf("%q gives %q, want %q as in earlier versions", host, got, want)
		}
	}
	hostOf := map[string]string{}
	for host, prefix := range map[string]string{
		"工作站": "node-", "书房": "node-", "工作站2": "2-", "Büro-PC": "buro-pc-", "Anna's MacBook.local": "anna-s-macbook-", "ＰＣ": "pc-",
		"\xb9\xa4\xd7\xf7": "node-", "-den": "den-", "(none)": "none-", "": "node-", strings.Repeat("ab", 100): "abab",
	} {
		name := nodeNameOf(host)
		if err := identity.ValidName(name); err != nil || !strings.HasPrefix(name, prefix) {
			t.Errorf("%q gives %q (%v), want a valid name that begins with %q", host, name, err, prefix)
		}
		if other, taken := hostOf[name]; taken {
			t.Errorf("%q and %q both give %q", host, other, name)
		}
		hostOf[name] = host
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"errors"
	"net/netip"
	"slices"
	"strings"
	"testing"
)

func TestParseAddress(t *testing.T) {
	for text, want := range map[string]string{
		" 192.0.2.1\n": "192.0.2.1:7801", "den.local:9000": "den.local:9000", "fd00::1": "[fd00::1]:7801", "[fd00::1]": "[fd00::1]:7801", "[fd00::1]:9": "[fd00::1]:9",
		"": "", ":7801": "", "den:": "", "den:0": "", "den:65536": "", "den:1:2": "", "ftp://den": "", "<b>den</b>": "", "my pc": "", strings.Repeat("a", 254): "",
	} {
		if got, err := ParseAddress(text); got != want || errors.Is(err, ErrAddress) != (want == "") {
			t.Errorf("%q: got %q, %v, want %q", text, got, err, want)
		}
	}
}

func TestAnnouncedNamesAreShortPlainText(t *testing.T) {
	at := netip.MustParseAddrPort
	got := listInviters(map[netip.AddrPort]string{at("192.0.2.1:1"): "den", at("192.0.2.2:1"): "<b>den</b>", at("192.0.2.3:1"): strings.Repeat("a", 250)})
	want := []Inviter{{"192.0.2.2", "192.0.2.2:1"}, {strings.Repeat("a", 40), "192.0.2.3:1"}, {"den", "192.0.2.1:1"}}
	if !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

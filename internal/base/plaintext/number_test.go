// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plaintext

import "testing"

func TestNumber(t *testing.T) {
	for _, tc := range []struct {
		text   string
		commas bool
		want   string // "": refused
	}{
		{"1.29", false, "1.29"}, {" 12 ", false, "12"}, {"1e3", false, "1e3"}, {"fast", false, "fast"},
		{"1,29", false, "1.29"}, {"0,207", false, "0.207"}, {"-12,5", false, "-12.5"}, {"1,2345", false, "1.2345"},
		{"1,234.5", false, "1234.5"}, {"1.234,5", false, "1234.5"}, {"１２，５", false, "12.5"},
		{"1,234", false, ""}, {"1,234", true, "1.234"}, {"1.234", true, ""}, {"1.234", false, "1.234"},
		{"1,2,3", false, "1,2,3"},
	} {
		got, err := Number(tc.text, tc.commas)
		if got != tc.want || (err != nil) != (tc.want == "") {
			t.Errorf("Number(%q, %v) = %q, %v; want %q", tc.text, tc.commas, got, err, tc.want)
		}
	}
	const want = `"1,234" may be 1234 or 1.234; write 1234 or 1.2340`
	if _, err := Number("1,234", false); err == nil || err.Error() != want {
		t.Errorf("%v; want %s", err, want)
	}
	for text, want := range map[string]bool{"1,5": true, "0,125": true, "1,234": false, "1.5": false, "1.234,5": true, "a,b": false, "": false} {
		if HasDecimalComma(text) != want {
			t.Errorf("HasDecimalComma(%q) is not %v", text, want)
		}
	}
}

// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployspec

import (
	"strings"
	"testing"
)

func TestWorkloads(t *testing.T) {
	for text, want := range map[string]string{
		"1024x768":                               "1024x768",
		"1024X768":                               "1024x768",
		"1024×768,ref=64*32":                     "1024x768,ref=64x32",
		"1024 x 768 ,tokens=5":                   "1024x768,tokens=5",
		"128x128,tokens=5,batch=2":               "128x128,batch=2,tokens=5",
		"16x16, text_tokens=7 ,in_flight=3":      "16x16,tokens=7",
		"832x480,frames=81":                      "832x480,frames=81",
		"1024x1024,ref=512x768,ref=64x72,mask=1": "1024x1024,mask=1,ref=512x768,ref=64x72",
		"832x480,controls=2":                     "832x480,controls=2",
		"832x480,text_padding=64":                "832x480,text_padding=64",
		"64x64,ref=64":                           "", "64x64,ref=": "", "64x64,mask": "", "64x64,ref=0x8": "", "64x64,mask=1,mask=1": "",
		"x": "", "0x1": "", "-1x5": "", "5x5,": "", "5x5,tokens=1,tokens=2": "", "5x5,frame=2": "", "9999999x1": "",
	} {
		words, _, err := ParseWorkload(text)
		if (err == nil) != (want != "") || err == nil && FormatWorkload(words) != want {
			t.Errorf("%q: %v, %v; want %q", text, words, err, want)
		}
	}
	if words, inFlight, err := ParseWorkload("16x16,in_flight=3"); err != nil || inFlight != 3 || words["in_flight"] != 0 {
		t.Errorf("%v, %d, %v", words, inFlight, err)
	}
}

func TestWorkloadOfOneNumber(t *testing.T) {
	const want = `workload "1024": want WxH; did you mean 1024x1024?`
	if _, _, err := ParseWorkload("1024"); err == nil || err.Error() != want {
		t.Errorf("%v; want %s", err, want)
	}
}

func FuzzParseWorkload(f *testing.F) {
	for _, text := range []string{"1024x1024", "128x128,tokens=5,batch=2", "x,", "1x1,in_flight=9"} {
		f.Add(text)
	}
	f.Add("64x64,ref=8x16,ref=16x8,mask=1")
	f.Fuzz(func(t *testing.T, text string) {
		words, _, err := ParseWorkload(text)
		if err != nil {
			return
		}
		again, _, err := ParseWorkload(FormatWorkload(words))
		if err != nil || FormatWorkload(again) != FormatWorkload(words) {
			t.Errorf("%q reads as %v, is written as %q and reads as %v, %v", text, words, FormatWorkload(words), again, err)
		}
	})
}

func TestWorkloadBeyondALimitNamesIt(t *testing.T) {
	for text, want := range map[string]string{
		"1024x1024,tokens=100000000":             "100000000 is out of range; use 1 to 1048576",
		"1024x99999999999999999999":              "use 1 to 1048576",
		"64x64,ref=0x8":                          "use 1 to 1048576",
		"64x64" + strings.Repeat(",ref=8x8", 10): "at most 9 times",
	} {
		if _, _, err := ParseWorkload(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v; want %q", text, err, want)
		}
	}
}

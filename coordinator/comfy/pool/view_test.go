// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"fmt"
	"io"
	"mime"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
)

func TestRangesOfStoredFiles(t *testing.T) {
	p := started(t, Config{})
	const whole, unsatisfiable = `200 "" 01234`, `416 "bytes */5" `
	for content, answers := range map[string]map[string]string{
		"01234": {
			"bytes=1-3": `206 "bytes 1-3/5" 123`, "bytes=3-": `206 "bytes 3-4/5" 34`, "bytes=3-9": `206 "bytes 3-4/5" 34`,
			"bytes=-2": `206 "bytes 3-4/5" 34`, "bytes=-9": `206 "bytes 0-4/5" 01234`,
			"bytes=5-": unsatisfiable, "bytes=3-1": unsatisfiable, "bytes=-0": unsatisfiable, "bytes=--1": unsatisfiable,
			"": whole, "bytes=0-1,3-4": whole, "bytes=-": whole, "bytes=1": whole, "bytes=a-b": whole, "lines=1-2": whole,
			"bytes=1-99999999999999999999": whole,
		},
		"": {"": `200 "" `, "bytes=0-": `416 "bytes */0" `, "bytes=-1": `416 "bytes */0" `},
	} {
		f := uploaded(t, p, catFile, false, content)
		for asked, want := range answers {
			resp, err := p.View(t.Context(), comfy.View{File: f, Range: asked})
			if err != nil {
				t.Fatal(err)
			}
			body, err := io.ReadAll(resp.Body)
			closeBody(resp)
			h := resp.Header
			if got := fmt.Sprintf("%d %q %s", resp.StatusCode, h.Get("Content-Range"), body); err != nil || got != want {
				t.Errorf("%q of %q: %s (%v), want %s", asked, content, got, err, want)
			}
			if h.Get("Content-Length") != fmt.Sprint(len(body)) || h.Get("Accept-Ranges") != "bytes" || h.Get("Content-Type") != "image/png" {
				t.Errorf("%q of %q has the headers %v", asked, content, h)
			}
		}
	}
}

func TestViewOffersAFileUnderItsName(t *testing.T) {
	p := started(t, Config{})
	for _, name := range []string{`é "a";.png`, "Screenshot 9.41.00\u202fAM.png", "東京\u3000夜.png", "two\nlines.png", `plain "a".png`} {
		resp, err := p.View(t.Context(), comfy.View{File: uploaded(t, p, file{Type: kindInput, Name: name}, false, "x")})
		if err != nil {
			t.Fatal(err)
		}
		closeBody(resp)
		header := resp.Header.Get("Content-Disposition")
		if _, parameters, err := mime.ParseMediaType("inline; " + strings.TrimPrefix(header, "inline; ")); err != nil || parameters["filename"] != name {
			t.Errorf("%q is offered as %s (%v)", name, header, err)
		}
	}
}
